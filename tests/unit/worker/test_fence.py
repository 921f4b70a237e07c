"""The compute fence: which one a load waits for, and that a device that hangs does not keep the thread."""

from types import SimpleNamespace

import pytest
import torch

from kvledger.protocol import Job, Kind, StepPlan
from kvledger.worker.fence import Fence, FenceTimeoutError, LoadFences, record_fence
from tests.support.limits import HANG_S


def test_that_the_device_never_passes_is_an_error_in_time():
    with pytest.raises(FenceTimeoutError, match=r"0\.05 s .*transfer_timeout_s"):
        Fence(SimpleNamespace(query=lambda: False)).wait(0.05)


def test_is_waited_for_until_the_device_has_passed_it():
    passed = [False] * 5 + [True]  # what `query` of a `torch.cuda.Event` says
    Fence(SimpleNamespace(query=lambda: passed.pop(0))).wait(HANG_S)
    assert passed == []


def test_without_an_event_there_is_nothing_to_wait_for():
    Fence(None).wait(0.0)


@pytest.mark.parametrize("kind", ["cuda", "xpu"])
def test_every_accelerator_has_a_fence_behind_its_compute_stream(kind, monkeypatch):
    device, recorded = torch.device(kind, 1), list[object]()
    busy = SimpleNamespace(record=recorded.append, query=lambda: False)
    monkeypatch.setattr(f"torch.{kind}.Event", lambda: busy)
    monkeypatch.setattr(f"torch.{kind}.current_stream", lambda of: ("stream", of))
    with pytest.raises(FenceTimeoutError):
        record_fence(device).wait(0.0)
    assert recorded == [("stream", device)]


def test_a_cpu_needs_no_event(monkeypatch):
    monkeypatch.delattr("torch.cpu.Event")
    record_fence(torch.device("cpu")).wait(0.0)


def test_the_pauses_double_up_to_a_millisecond_and_end_at_the_deadline(monkeypatch):
    pauses: list[float] = []
    monkeypatch.setattr("kvledger.worker.fence.time", SimpleNamespace(sleep=pauses.append))
    monkeypatch.setattr("kvledger.worker.fence.running_time", lambda: 100 + len(pauses))
    with pytest.raises(FenceTimeoutError):
        Fence(SimpleNamespace(query=lambda: False)).wait(7)
    assert pauses == pytest.approx([50e-6, 100e-6, 200e-6, 400e-6, 800e-6, 1e-3, 1e-3])


class Binds:
    """A rank's fences, numbered from 0 in the order of their recording."""

    def __init__(self) -> None:
        self.fences = LoadFences()
        self.recorded: list[Fence] = []

    def record(self) -> Fence:
        self.recorded.append(Fence(None))
        return self.recorded[-1]

    def bind(self, step: int, *kinds: str) -> list[int]:
        """Each job is a "save", a "load", or an "early" load. Returns the fence of each load."""
        jobs = [Job(n, Kind.STORE if kind == "save" else Kind.LOAD, 0, (n,), (b"h",)) for n, kind in enumerate(kinds)]
        early = tuple(n for n, kind in enumerate(kinds) if kind == "early")
        self.fences.bind(StepPlan("namespace", tuple(jobs), step=step, early_loads=early), self.record)
        return [self.recorded.index(self.fences.of(job)) for job in jobs if job.kind is Kind.LOAD]


def test_only_the_early_loads_of_a_step_wait_for_the_fence_of_the_previous_step():
    rank = Binds()
    rank.bind(1)
    assert rank.bind(2, "early", "load", "early") == [0, 1, 0]
    assert rank.bind(3, "load", "early", "load") == [2, 1, 2]
    assert rank.bind(4, "load", "load") == [3, 3]


@pytest.mark.parametrize(("before", "step"), [([], 1), ([], 2), ([0], 1), ([1], 3), ([1, 0], 2), ([2], 2), ([2], 1)])
def test_after_a_gap_in_the_steps_no_load_is_early_until_the_next_step(before, step):
    rank = Binds()
    for earlier in before:
        rank.bind(earlier, "load")
    own = len(before)
    assert rank.bind(step, "early") == [own]
    assert rank.bind(step + 1, "early", "load") == [own, own + 1]


@pytest.mark.parametrize("jobs", ["", "save", "load", "save load", "load save"])
def test_a_step_without_a_number_records_a_fence_only_if_one_of_its_jobs_is_a_load(jobs):
    rank = Binds()
    rank.bind(0, *jobs.split())
    assert len(rank.recorded) == jobs.count("load")

"""The rank side when the store refuses, fails, lies or hangs: one report per job, and no byte where it does not belong."""

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from harness.faults import GATE_TIMEOUT_S, Fault, Gate
from kvledger.protocol import Kind, Result, StepPlan
from kvledger.runtime import background
from kvledger.worker.fence import Fence
from kvledger.worker.side import StepResults
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.ranks import BLOCKS, OBJECT_BYTES, Rank, hold, job, same_block


class NeverPassed:
    """An event of a device that hangs."""

    def query(self) -> bool:
        return False


class TestStoreFaults:
    @pytest.mark.parametrize(
        ("fault", "result"),
        [
            (Fault(operation="exists", error=RuntimeError("probe broke")), Result.UNAVAILABLE),
            (Fault(operation="exists", code=-900), Result.UNAVAILABLE),
            (Fault(operation="exists", short=True), Result.UNAVAILABLE),
            (Fault(operation="put", error=RuntimeError("put broke")), Result.INDETERMINATE),
            (Fault(operation="put", code=-800, transfer=True), Result.INDETERMINATE),
            (Fault(operation="put", short=True), Result.INDETERMINATE),
            (Fault(operation="put", code=-200), Result.REFUSED),
            (Fault(operation="put", code=-600), Result.FAILED),
        ],
    )
    def test_one_report_whatever_happens_and_the_next_job_works(self, make_rank, fault, result):
        rank = make_rank(seed=1, refused_retry_s=0)
        rank.client.add(dataclasses.replace(fault, call=1))

        first = rank.run(job(1, Kind.STORE, [0, 1], [0, 1]))
        second = rank.run(job(2, Kind.STORE, [2], [2]))

        assert [(r.job_id, r.result, r.bad) for r in first] == [(1, result, (0, 1))]
        assert [(r.job_id, r.result) for r in second] == [(2, Result.DONE)]

    @pytest.mark.parametrize(
        ("code", "result", "bad", "held"), [(-200, Result.REFUSED, 2, 0), (-800, Result.INDETERMINATE, 1, 3)]
    )
    def test_only_one_block_is_bad_and_may_hold_the_whole_slot(self, make_rank, code, result, bad, held):
        """The last block gives its room to a refused block."""
        rank = make_rank(seed=1, quarantine_s=60.0, refused_retry_s=0)
        rank.client.add(Fault(operation="put", code=code, positions=frozenset({1})))
        reports = rank.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
        assert [(r.result, r.bad) for r in reports] == [(result, (bad,))]
        assert rank.side.snapshot().quarantined_rows == held

    def test_direct_transfer_that_may_still_move_is_reported_only_after_the_quarantine(self, make_rank):
        rank = make_rank(seed=1, transfer_mode="direct", quarantine_s=2.0)
        rank.client.add(Fault(operation="put", code=-800, transfer=True))
        rank.submit(job(1, Kind.STORE, [0], [0]))
        while not rank.side.snapshot().quarantined:
            assert not rank.side.wait_idle(0.05)
        assert rank.collect().reports == []
        assert [r.result for r in rank.reports()] == [Result.INDETERMINATE]

    def test_batches_become_smaller_while_late_transfers_hold_staging_memory(self, make_rank):
        rank = make_rank(
            seed=1, quarantine_s=60.0, max_batch_bytes=4 * OBJECT_BYTES, staging_bytes=2 * 8 * OBJECT_BYTES
        )
        for call in (1, 2):
            rank.client.add(Fault(operation="put", call=call, code=-800, transfer=True))
        late = [
            *rank.run(job(1, Kind.STORE, [0, 1, 2, 3], [0, 1, 2, 3])),
            *rank.run(job(2, Kind.STORE, [4, 5], [4, 5])),
        ]
        assert [r.result for r in late] == [Result.INDETERMINATE] * 2

        names = [6, 7, 8]
        assert [r.result for r in rank.run(job(3, Kind.STORE, names, names))] == [Result.DONE]

        reader = make_rank()
        reader.run(job(1, Kind.LOAD, names, names))
        assert all(same_block(reader, n, rank, n) for n in names)

    def test_rank_without_layers_reports_every_job(self, make_rank):
        reports = make_rank(layers=0).run(job(1, Kind.STORE, [0], [0]), job(2, Kind.LOAD, [1], [1]))
        assert [r.result for r in reports] == [Result.DROPPED] * 2


def lane(rank: Rank, name: str) -> Any:
    """One lane of the rank."""
    return next(found for found in rank.threads.current() if found.name == name)


class TestRefused:
    """What the store had no room for is offered again from its slot: the normal state of a full cache."""

    NO_SPACE = -200

    def test_only_for_a_time_and_then_it_is_refused(self, make_rank):
        rank = make_rank(seed=1, refused_retry_s=0.05)
        rank.client.add(Fault(operation="put", code=self.NO_SPACE, positions=frozenset({0})))
        reports = rank.run(job(1, Kind.STORE, [0], [0]))
        assert [(r.result, r.bad) for r in reports] == [(Result.REFUSED, (0,))]
        assert rank.client.calls("put") > 1

    def test_does_not_hold_up_another_job(self, make_rank):
        rank = make_rank(seed=1, refused_retry_s=60.0)
        gate = Gate()
        rank.client.add(Fault(operation="put", call=1, code=self.NO_SPACE))
        rank.client.add(Fault(operation="put", call=2, gate=gate))
        rank.submit(job(1, Kind.STORE, [0], [0]))
        assert gate.reached.wait(HANG_S)  # the first is offered again
        rank.client.add(Fault(operation="put", code=self.NO_SPACE, positions=frozenset({0})))
        gate.open()
        rank.submit(job(2, Kind.STORE, [1, 2], [1, 2]))
        wait_until(lambda: 2 not in rank.threads.running() and rank.client.calls("put") >= 4)
        rank.client.clear()
        assert sorted(r.job_id for r in rank.reports()) == [1, 2]

    def test_one_objects_failure_ends_the_waiting(self, make_rank):
        rank = make_rank(seed=1, refused_retry_s=60.0)
        rank.client.add(Fault(operation="put", call=1, code=self.NO_SPACE, positions=frozenset({0})))
        rank.client.add(Fault(operation="put", call=1, code=-600, positions=frozenset({1})))
        reports = rank.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
        assert reports[0].result is Result.FAILED

    def test_at_the_end_it_is_reported(self, make_rank):
        rank = make_rank(seed=1, refused_retry_s=60.0)
        rank.client.add(Fault(operation="put", code=self.NO_SPACE))
        rank.submit(job(1, Kind.STORE, [0], [0]))
        wait_until(lambda: rank.client.calls("put") >= 2)
        rank.side.close()
        assert [(r.job_id, r.bad) for r in rank.collect().reports] == [(1, (0,))]


class TestLoadFaults:
    @pytest.fixture
    def stored(self, make_rank) -> Rank:
        source: Rank = make_rank(seed=1)
        source.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
        return source

    @pytest.mark.parametrize(
        ("fault", "result", "bad"),
        [
            (Fault(operation="get", error=RuntimeError("get broke")), Result.INDETERMINATE, (0, 1, 2)),
            (Fault(operation="get", code=-800, transfer=True), Result.INDETERMINATE, (0, 1, 2)),
            (Fault(operation="get", code=-707, transfer=True), Result.FAILED, (0, 1, 2)),
            (Fault(operation="get", code=-704, positions=frozenset({1})), Result.FAILED, (1,)),
            (Fault(operation="get", code=17, positions=frozenset({2})), Result.FAILED, (2,)),
            (Fault(operation="get", short=True), Result.INDETERMINATE, (0, 1, 2)),
        ],
    )
    def test_what_did_not_provably_arrive_is_bad_and_the_load_ends_once(self, make_rank, stored, fault, result, bad):
        rank = make_rank()
        rank.client.add(fault)

        reports = rank.run(job(1, Kind.LOAD, [7, 8, 9], [0, 1, 2], reply_to="r"))

        assert [(r.result, r.bad) for r in reports] == [(result, bad)]
        assert rank.finished_loads == ["r"]
        assert sorted(rank.bad_blocks) == [7 + p for p in bad]
        assert all(same_block(rank, 7 + p, stored, p) for p in range(3) if p not in bad)
        assert rank.collect() == StepResults()

    def test_blocks_behind_a_failed_batch_are_bad_too(self, make_rank, stored):
        rank = make_rank(max_batch_bytes=OBJECT_BYTES, load_threads=1)  # two threads call the store in any order
        rank.client.add(Fault(operation="get", call=2, code=-704))
        reports = rank.run(job(1, Kind.LOAD, [7, 8, 9], [0, 1, 2], reply_to="r"))
        assert [(r.result, r.bad) for r in reports] == [(Result.FAILED, (1, 2))]

    def test_object_of_another_size_is_bad_and_touches_nothing(self, make_rank):
        smaller, rank = make_rank(seed=4, shape=(BLOCKS, 2, 8, 64)), make_rank()
        assert smaller.run(job(1, Kind.STORE, [0], [0]))[0].result is Result.DONE
        assert rank.run(job(1, Kind.LOAD, [3], [0]))[0].bad == (0,)
        assert not any(t.any() for t in rank.caches.values())

    def test_a_lane_that_sits_in_a_call_leaves_loads_to_the_other_and_two_such_lanes_drop_them(self, make_rank, stored):
        rank = make_rank(load_timeout_s=0.3)
        gates = [hold(rank.client, "get", call=call) for call in (1, 3)]
        results = [rank.run(job(n, Kind.LOAD, [n], [2]))[0].result for n in range(1, 5)]
        assert results == [Result.INDETERMINATE, Result.DONE, Result.INDETERMINATE, Result.DROPPED]
        for gate in gates:
            gate.open()
        wait_until(lambda: not rank.threads.running())
        assert [r.result for r in rank.run(job(5, Kind.LOAD, [5], [2]))] == [Result.DONE]

    def test_asynchronous_load_ends_failed_after_its_bound_and_writes_nothing_later(self, make_rank, stored):
        rank = make_rank(load_timeout_s=0.3)
        gate = hold(rank.client, "get")
        rank.submit(*(job(n, Kind.LOAD, [n], [1], reply_to=f"r{n}") for n in (1, 2, 3)))
        assert {r.job_id: r.result for r in rank.reports()} == {
            1: Result.INDETERMINATE,
            2: Result.INDETERMINATE,
            3: Result.DROPPED,
        }
        assert sorted(rank.finished_loads) == ["r1", "r2", "r3"]
        assert sorted(rank.bad_blocks) == [1, 2, 3]
        gate.open()
        wait_until(lambda: not rank.threads.running())
        assert not any(t.any() for t in rank.caches.values())

    def test_loads_that_keep_arriving_may_wait_longer_than_the_bound(self, make_rank, stored):
        rank = make_rank(load_timeout_s=2.0, silence_timeout_s=30.0, delay_s=0.5, transfer_mode="direct")
        reports = rank.run(*(job(n, Kind.LOAD, [n], [1]) for n in range(1, 8)))
        assert ([report.result for report in reports], rank.side.snapshot().faults) == ([Result.DONE] * 7, {})

    def test_a_late_direct_load_fails_its_request_and_is_reported_when_its_bytes_have_moved(self, make_rank, stored):
        rank = make_rank(transfer_mode="direct", load_timeout_s=0.1)
        gate = hold(rank.client, "get")
        rank.submit(job(1, Kind.LOAD, [4], [2], reply_to="r"))
        assert gate.reached.wait(HANG_S)
        steps = []
        wait_until(lambda: steps.append(rank.collect()) or steps[-1].abandoned)
        assert (steps[-1].finished_loads, steps[-1].failed_loads) == ({"r"}, {"r"})
        assert not any(results.reports for results in steps)
        gate.open()
        assert [r.result for r in rank.reports()] == [Result.FAILED]
        assert same_block(rank, 4, stored, 2)
        assert (rank.finished_loads, rank.bad_blocks) == (["r"], [])

    @pytest.mark.parametrize(("kind", "mode"), [(Kind.STORE, "staged"), (Kind.STORE, "direct"), (Kind.LOAD, "staged")])
    def test_a_device_that_never_passes_the_fence_fails_the_job_and_not_the_store(
        self, make_rank, stored, monkeypatch, kind, mode
    ):
        rank = make_rank(transfer_mode=mode, transfer_timeout_s=0.2, breaker_failures=1)
        names = {Kind.STORE: 99, Kind.LOAD: 2}
        with monkeypatch.context() as hung:
            hung.setattr(rank.side.parts, "record_fence", lambda device: Fence(NeverPassed()))
            rank.submit(job(1, kind, [4], [names[kind]], reply_to="a"))
            assert rank.side.wait_idle(HANG_S)  # without steps: its transfer would be given up at the same moment
        assert [(r.result, r.bad) for r in rank.reports()] == [(Result.FAILED, (0,))]
        assert not any(t.any() for t in rank.caches.values())
        assert [r.result for r in rank.run(job(2, Kind.LOAD, [4], [2]))] == [Result.DONE]

    def test_aborted_load_that_is_still_queued_is_dropped_and_answered(self, make_rank, stored):
        rank = make_rank()
        gates = [hold(rank.client, "get", call=call) for call in (1, 2)]
        rank.submit(*(job(n, Kind.LOAD, [n], [1], reply_to=f"r{n}") for n in (1, 2, 3)))
        assert all(gate.reached.wait(HANG_S) for gate in gates)
        rank.side.bind(StepPlan(namespace="ns", cancelled=(3,)))
        assert rank.collect().finished_loads == {"r3"}
        for gate in gates:
            gate.open()
        rank.reports()
        assert sorted(rank.finished_loads) == ["r1", "r2", "r3"]


def store_fault(**fault) -> Callable[[Rank], None]:
    return lambda rank: rank.client.add(Fault(**fault))


def broken_copy(name: str) -> Callable[[Rank], None]:
    """The local copy of that name raises. Only PyTorch's copies need memory, as on a GPU."""

    def breaks(rank: Rank) -> None:
        layout = rank.threads.save.context.objects.layouts[0]
        layout.via_buffer = True
        setattr(layout, name, Mock(side_effect=OOM))

    return breaks


def no_slot(rank: Rank) -> None:
    rank.threads.save.staging.take = lambda most, timeout_s: None


def hung_device(rank: Rank) -> None:
    rank.side.parts.record_fence = lambda device: Fence(NeverPassed())


def open_breaker(rank: Rank) -> None:
    for _ in range(100):
        rank.threads.save.context.store_health.failed("store")


def dead_lane(rank: Rank, name: str = "store") -> None:
    """Its preparation fails for ever: over."""
    dead = lane(rank, name)
    dead._prepare = Mock(side_effect=RuntimeError("no stream"))
    dead._run = Mock(side_effect=RuntimeError("out of the guard"))
    rank.run(job(90, Kind.STORE, [9], [90]))
    dead._thread.join(HANG_S)
    assert not dead._thread.is_alive()


def lost_lane(name: str) -> Callable[[Rank], None]:
    def lose(rank: Rank) -> None:
        lane(rank, name)._run = Mock(side_effect=SystemExit("out of the guard"))
        if name == "load":  # the other lane would take the job as well
            other = lane(rank, "load 2")
            other.ask_to_stop()
            rank.side._ledger.wake()
            assert other.join(HANG_S)

    return lose


OOM = torch.OutOfMemoryError("no memory")
PATHS = {
    "probe raises": (Kind.STORE, store_fault(operation="exists", error=OSError("x")), Result.UNAVAILABLE, "exists OSError"),
    "probe fails": (Kind.STORE, store_fault(operation="exists", code=-900), Result.UNAVAILABLE, "exists RPC_FAIL"),
    "probe odd": (Kind.STORE, store_fault(operation="exists", code=7), Result.FAILED, "exists wrong size"),
    "put raises": (Kind.STORE, store_fault(operation="put", error=OSError("x")), Result.INDETERMINATE, "put OSError"),
    "put no space": (Kind.STORE, store_fault(operation="put", code=-200), Result.REFUSED, "put NO_AVAILABLE_HANDLE"),
    "put over quota": (Kind.STORE, store_fault(operation="put", code=-1700), Result.REFUSED, "put TENANT_QUOTA_EXCEEDED"),
    "put refused": (Kind.STORE, store_fault(operation="put", code=-600), Result.FAILED, "put INVALID_PARAMS"),
    "put master gone": (Kind.STORE, store_fault(operation="put", code=-900), Result.UNAVAILABLE, "put RPC_FAIL"),
    "put may move": (Kind.STORE, store_fault(operation="put", code=-800), Result.INDETERMINATE, "put TRANSFER_FAIL"),
    "put unknown": (Kind.STORE, store_fault(operation="put", code=-54_321), Result.INDETERMINATE, "put code -54321"),
    "get raises": (Kind.LOAD, store_fault(operation="get", error=OSError("x")), Result.INDETERMINATE, "get OSError"),
    "get missing": (Kind.LOAD, store_fault(operation="get", code=-704), Result.FAILED, "get OBJECT_NOT_FOUND"),
    "get lease over": (Kind.LOAD, store_fault(operation="get", code=-707), Result.FAILED, "get LEASE_EXPIRED"),
    "gather out of memory": (
        Kind.STORE, broken_copy("gather"), Result.FAILED, "store in this process OutOfMemoryError"),
    "scatter out of memory": (
        Kind.LOAD, broken_copy("scatter"), Result.FAILED, "load in this process OutOfMemoryError"),
    "fence": (Kind.STORE, hung_device, Result.FAILED, "store FenceTimeoutError"),
    "no slot": (Kind.STORE, no_slot, Result.UNAVAILABLE, "store NoSlotError"),
    "breaker": (Kind.STORE, open_breaker, Result.UNAVAILABLE, "store not tried"),
    "lane dies in a job": (Kind.STORE, lost_lane("store"), Result.INDETERMINATE, "store lane died"),
    "lane dies in a put": (Kind.STORE, lost_lane("put"), Result.INDETERMINATE, "put lane died"),
    "lane dies in a load": (Kind.LOAD, lost_lane("load"), Result.INDETERMINATE, "load lane died"),
    "lane is over": (Kind.STORE, dead_lane, Result.DROPPED, "dropped: store lane is down"),
    "put lane is over": (Kind.STORE, lambda rank: dead_lane(rank, "put"), Result.DROPPED, "dropped: put lane is down"),
    "shutdown": (Kind.STORE, lambda rank: rank.side.close(), Result.DROPPED, "dropped: shutdown"),
}  # fmt: skip
UNFINISHED = {
    "never submitted": ([Result.DROPPED], {"dropped: never submitted": 1}),
    "the forward failed": ([Result.DROPPED], {"dropped: the forward failed": 1}),
    "aborted": ([Result.DONE, Result.DROPPED], {}),
    "given up": ([Result.INDETERMINATE], {"given up": 1}),
    "late load": ([Result.INDETERMINATE], {"late load": 1}),
    "stuck": (
        [Result.INDETERMINATE, Result.DROPPED],
        {"given up": 1, "dropped: store lane is inside a call that does not end": 1},
    ),
}


class TestNoSilence:
    @pytest.fixture(autouse=True)
    def quick_restarts(self, monkeypatch):
        monkeypatch.setattr(background, "RESTART_PAUSE_S", 0.01)

    @pytest.mark.parametrize("path", PATHS)
    def test_every_failure_is_one_report_and_raises_one_counter(self, make_rank, path):
        kind, breaks, result, counter = PATHS[path]
        make_rank(seed=1).run(job(1, Kind.STORE, [0], [0]))
        rank = make_rank(seed=2, transfer_timeout_s=0.5, refused_retry_s=0)
        breaks(rank)
        before = rank.side.snapshot().faults
        name = 0 if kind is Kind.LOAD else 7

        reports = rank.run(job(1, kind, [3], [name]))

        assert [(r.job_id, r.result, r.bad) for r in reports] == [(1, result, (0,))]
        after = rank.side.snapshot().faults
        assert {k: n - before.get(k, 0) for k, n in after.items() if n != before.get(k)} == {counter: 1}
        assert rank.collect().reports == []

    @pytest.mark.parametrize("path", UNFINISHED)
    def test_a_job_that_does_not_run_to_its_end_is_one_report_and_one_fault_unless_aborted(self, make_rank, path):
        results, faults = UNFINISHED[path]
        bounds = {"load_timeout_s": 0.2 if path == "late load" else 60.0, "transfer_timeout_s": 0.5}
        rank = make_rank(seed=1, transfer_mode="direct" if path in ("aborted", "stuck") else "staged", **bounds)
        kind = Kind.STORE if path != "late load" else Kind.LOAD
        gate = Gate()
        if path in ("aborted", "given up", "late load", "stuck"):
            rank.client.add(Fault(operation="exists" if kind is Kind.STORE else "get", call=1, gate=gate))
        jobs = [job(n + 1, kind, [n], [n]) for n in range(len(results))]
        if path == "never submitted":
            rank.side.bind(StepPlan(namespace="ns", jobs=tuple(jobs)))
            rank.side.bind(StepPlan(namespace="ns"))
        else:
            rank.submit(*jobs, forward_failed=path == "the forward failed")
        if path == "aborted":
            assert gate.reached.wait(HANG_S)
            rank.side.bind(StepPlan(namespace="ns", cancelled=(2,)))
            gate.open()
        reports = rank.reports()
        gate.open()

        assert sorted((r.job_id, r.result) for r in reports) == list(enumerate(results, 1))
        assert rank.side.snapshot().faults == faults

    def test_copied_objects_that_nobody_sends_are_reported_and_counted(self, make_rank):
        rank = make_rank(seed=1, max_batch_bytes=OBJECT_BYTES)
        gate = hold(rank.client, "put", call=1)
        rank.submit(*(job(n, Kind.STORE, [n], [n]) for n in (1, 2, 3)))
        assert gate.reached.wait(HANG_S)
        wait_until(lambda: len(rank.threads.save.send_queue.waiting()) >= 2)
        dead = lane(rank, "put")
        dead._prepare = dead._run = Mock(side_effect=RuntimeError("out of the guard"))
        gate.open()
        dead._thread.join(HANG_S)
        results = {r.job_id: r.result for r in rank.reports()}
        assert results == {1: Result.DONE, 2: Result.INDETERMINATE, 3: Result.FAILED}
        assert rank.side.snapshot().faults == {"put lane died": 3, "put lane ended": 1, "store not sent": 1}

    def test_each_kind_of_failed_call_has_its_line_and_what_was_held_back_comes_at_the_end(self, make_rank, caplog):
        caplog.set_level("INFO", logger="kvledger.runtime.faults")
        rank = make_rank(seed=1, refused_retry_s=0)
        for code in (-200, -200, -600):
            rank.client.add(Fault(operation="put", call=rank.client.calls("put") + 1, code=code))
            rank.run(job(rank.client.calls("put") + 1, Kind.STORE, [0], [0]))
        said = [m for m in caplog.messages if m.startswith("kvledger rank 0: put")]
        assert [m.split(": ")[1] for m in said] == ["put NO_AVAILABLE_HANDLE", "put INVALID_PARAMS"]
        rank.side.close()
        assert "kvledger rank 0: put NO_AVAILABLE_HANDLE, 1 more since the last line" in caplog.messages

    @pytest.mark.parametrize("path", ["gather out of memory", "scatter out of memory"])
    def test_what_fails_in_this_process_does_not_open_the_stores_breaker(self, make_rank, path):
        kind, breaks, _, _ = PATHS[path]
        make_rank(seed=1).run(job(1, Kind.STORE, [0], [0]))
        rank = make_rank(seed=2, breaker_failures=1)
        breaks(rank)
        for job_id in (1, 2, 3):
            rank.run(job(job_id, kind, [3], [0 if kind is Kind.LOAD else 7]))
        assert rank.side.snapshot().breakers == {}
        assert not any(rank.threads.breakers().values())

    def test_a_store_that_fails_opens_it(self, make_rank):
        """The control of the test above."""
        rank = make_rank(seed=2, breaker_failures=1)
        rank.client.add(Fault(operation="put", code=-900))
        rank.run(job(1, Kind.STORE, [3], [7]))
        assert rank.side.snapshot().breakers == {"store breaker opened": 1}

    def test_loads_leave_a_store_that_fails_alone_and_come_back(self, make_rank):
        make_rank(seed=1).run(job(1, Kind.STORE, [0], [0]))
        rank = make_rank(transfer_mode="direct", breaker_failures=1, breaker_open_s=0.3)
        rank.client.add(Fault(operation="get", call=1, code=-900))
        results = [rank.run(job(n, Kind.LOAD, [3], [0]))[0].result for n in (1, 2)]
        assert results == [Result.FAILED, Result.UNAVAILABLE]
        assert rank.side.snapshot().faults == {"get RPC_FAIL": 1, "load not tried": 1}
        numbers = itertools.count(3)
        wait_until(lambda: rank.run(job(next(numbers), Kind.LOAD, [3], [0]))[0].result is Result.DONE)
        assert not any(rank.threads.breakers().values())

    @pytest.mark.parametrize("mode", ["staged", "direct"])
    def test_a_lane_that_dies_reports_its_job_and_those_behind_it_and_starts_again(self, make_rank, caplog, mode):
        rank = make_rank(seed=1, transfer_mode=mode)
        stores = lane(rank, "store")
        gate, run = Gate(), stores._run

        def dies(_job):
            gate.pass_through()
            raise RuntimeError("out of the guard")

        stores._run = dies
        rank.submit(job(1, Kind.STORE, [0], [0]), job(2, Kind.STORE, [1], [1]))
        assert gate.reached.wait(HANG_S)
        stores._run = run
        gate.open()
        reports = {r.job_id: r.result for r in rank.reports()}
        assert reports == {1: Result.INDETERMINATE, 2: Result.DROPPED}
        assert rank.side.snapshot().faults == {"store lane died": 1, "dropped: store lane is down": 1}
        assert [r.levelname for r in caplog.records if "store lane died" in r.getMessage()] == ["ERROR"]
        wait_until(lambda: stores.alive)
        assert [r.result for r in rank.run(job(3, Kind.STORE, [2], [2]))] == [Result.DONE]

    def test_a_lane_that_is_over_says_once_that_the_rank_only_computes(self, make_rank, caplog):
        rank = make_rank(seed=1)
        dead_lane(rank)
        for job_id in (1, 2):
            assert [r.result for r in rank.run(job(job_id, Kind.STORE, [0], [0]))] == [Result.DROPPED]
        assert len([m for m in caplog.messages if "only computes" in m]) == 1
        assert rank.side.snapshot().lanes == {"store": False, "put": True, "load": True, "load 2": True}
        assert [r.result for r in rank.run(job(3, Kind.LOAD, [0], [99]))] == [Result.FAILED]

    def test_a_put_that_never_returns_does_not_hold_the_end_longer_than_vllm_grants(self, make_rank):
        rank = make_rank(seed=1, shutdown_timeout_s=2 * GATE_TIMEOUT_S)
        gate = hold(rank.client, "put", call=1)
        rank.client.close = lambda timeout_s: None  # it would open the gate
        rank.submit(job(1, Kind.STORE, [0], [0]))
        assert gate.reached.wait(HANG_S)
        rank.submit(job(2, Kind.STORE, [1], [1]))
        wait_until(rank.threads.save.send_queue.waiting)
        rank.side.close()
        assert rank.threads.running(), "the end has waited for the put"
        assert {r.job_id: r.result for r in rank.collect().reports} == {1: Result.INDETERMINATE, 2: Result.FAILED}
        gate.open()
        del rank.client.close
        rank.client.close(5.0)

"""The scenarios fail if a fence, a wait, a stream or page-locked memory is taken from kvledger. Only on the simulated device.

The waits are found in the source, so a new wait is tested without a change here. It may need a new scenario.
"""

import ast
import contextlib
import inspect
import itertools
import re
import traceback
from copy import copy as shallow_copy
from pathlib import Path

import pytest
import torch

import kvledger
from kvledger.errors import StoreError
from kvledger.keys import KeySpace
from kvledger.worker.fence import Fence
from kvledger.worker.memory.crossing import cross
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.side import RankSide
from tests.formal.twins.edits import Edit
from tests.real.gpu import scenarios
from tests.support.cuda.streams import Event, Stream, take_races
from tests.support.ranks import Rank

pytestmark = pytest.mark.usefixtures("simulated")

WAIT = re.compile(r"(?i).*fence\w*\.wait|.*synchronize|(self\._)?flush")
RACE = "is not ordered after"
_namespaces = itertools.count()


def find_waits() -> dict[str, tuple[Path, range]]:
    waits = {}
    for path in sorted((Path(kvledger.__file__).parent / "worker").rglob("*.py")):
        for call in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(call, ast.Call) and WAIT.fullmatch(ast.unparse(call.func)):
                waits[f"{path.name}:{call.lineno}"] = path, range(call.lineno, (call.end_lineno or call.lineno) + 1)
    return waits


WAITS = find_waits()


def fault(store, scenario, mode: str = "staged") -> str:
    """What the scenario finds. Empty if the scenario passes."""
    keys, failure = KeySpace(namespace=f"wrong{next(_namespaces)}"), []
    with contextlib.closing((rank := Rank(store, keys, device="cuda", transfer_mode=mode)).side):
        try:
            scenario(rank)
        except (AssertionError, StoreError) as error:
            failure = [str(error)]
    return "; ".join([*take_races(), *failure])


def test_the_right_version_has_waits_and_no_fault(store):
    assert len(WAITS) >= 6, WAITS
    assert [fault(store, scenarios.jobs_between_forwards, mode) for mode in ("staged", "direct")] == ["", ""]


@pytest.mark.parametrize("name", WAITS)
def test_a_removed_wait_is_found(store, monkeypatch, name):
    path, lines = WAITS[name]

    def unless_removed(wait):
        def waits(*arguments):
            callers = traceback.walk_stack(inspect.currentframe())
            if not any(frame.f_code.co_filename == str(path) and line in lines for frame, line in callers):
                wait(*arguments)

        return waits

    monkeypatch.setattr(Fence, "wait", unless_removed(Fence.wait))
    for kind in (Stream, Event):
        monkeypatch.setattr(kind, "synchronize", unless_removed(kind.synchronize))
    modes = ("direct", "staged") if "direct" in name or "selftest" in name else ("staged", "direct")
    runs = itertools.product((scenarios.jobs_between_forwards, scenarios.self_test), modes)
    assert any(RACE in fault(store, *run) for run in runs), f"no scenario needs the wait in {name}"


def does_not_wait(patch, copy: str):
    real = getattr(CacheLayout, copy)

    def returns_at_once(layout, *arguments):
        hasty = shallow_copy(layout)
        vars(hasty).update(_synchronize=lambda: None)
        real(hasty, *arguments)

    patch(CacheLayout, copy, returns_at_once)


def gather_does_not_wait(patch):
    does_not_wait(patch, "gather")


def scatter_does_not_wait(patch):
    does_not_wait(patch, "scatter")


def copies_wait_for_the_default_stream(patch):
    patch(CacheLayout, "_synchronize", lambda layout: torch.cuda.default_stream(layout.device).synchronize())


def fence_on_the_default_stream(patch):
    record = Event.record
    patch(Event, "record", lambda event, _stream: record(event, torch.cuda.default_stream()))


def fence_asks_only_once(patch):
    patch(Fence, "wait", lambda fence, _timeout_s: fence._event.query())


def a_load_waits_for_the_forward_of_its_step(patch):
    start_loads = RankSide.start_loads
    patch(RankSide, "start_loads", lambda side: (torch.cuda.current_stream().synchronize(), start_loads(side)))


def kernels_get_host_memory(patch):
    build = CacheLayout.__init__
    patch(CacheLayout, "__init__", lambda layout, layers: build(layout, layers) or setattr(layout, "via_buffer", False))


def block_ids_stay_on_the_host(patch):
    to = torch.Tensor.to
    patch("kvledger.worker.memory.layout.cross_without_lock", lambda: cross)  # TorchScript would not see the next patch
    patch(
        torch.Tensor, "to", lambda tensor, *where, **how: tensor if "non_blocking" in how else to(tensor, *where, **how)
    )


def lanes_share_the_default_stream(patch):
    patch(torch.accelerator, "set_stream", lambda _stream: None)


def staging_is_not_page_locked(patch):
    patch("kvledger.worker.memory.staging._page_lock", lambda _buffer, _owner: True)


@pytest.mark.parametrize(
    ("change", "scenario", "symptom"),
    [
        (gather_does_not_wait, scenarios.jobs_between_forwards, RACE),
        (scatter_does_not_wait, scenarios.jobs_between_forwards, RACE),
        (copies_wait_for_the_default_stream, scenarios.jobs_between_forwards, RACE),
        (fence_on_the_default_stream, scenarios.jobs_between_forwards, RACE),
        (fence_asks_only_once, scenarios.jobs_between_forwards, RACE),
        (kernels_get_host_memory, scenarios.jobs_between_forwards, "the store failed"),
        (block_ids_stay_on_the_host, scenarios.jobs_between_forwards, "the store failed"),
        (a_load_waits_for_the_forward_of_its_step, scenarios.copies_beside_the_forward, "its own step"),
        (lanes_share_the_default_stream, scenarios.copies_beside_the_forward, "default stream"),
        (staging_is_not_page_locked, scenarios.copies_beside_the_forward, "pageable"),
    ],
    ids=lambda value: getattr(value, "__name__", "found"),
)
def test_a_wrong_version_is_found(store, monkeypatch, change, scenario, symptom):
    change(monkeypatch.setattr)
    assert symptom in fault(store, scenario)


@pytest.mark.parametrize(
    ("method", "condition", "only_if", "scenario"),
    [
        ("_accept", "and not obstacle", "self._forward", scenarios.store_without_a_forward),
        ("_accept", "and not obstacle", "not self._loads", scenarios.store_beside_a_load),
        ("submit_saves", "if forward_failed", "False", scenarios.store_after_a_failed_forward),
    ],
    ids=["no fence without a forward", "the fence of the step's loads", "a failed forward counts"],
)
def test_a_mistake_in_an_unusual_step_stores_wrong_bytes(store, method, condition, only_if, scenario):
    with Edit(f"worker.side:RankSide.{method}", condition, f"{condition} and {only_if}").applied():
        assert "wrong bytes" in fault(store, scenario)

"""kvledger under the suite, CI profile: scenarios and machines on every mode, contract and refinement level."""

import dataclasses
import random

import pytest

from conformance.refinement.targets import find
from kvledger.protocol import RankLedger
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger_conformance.engine import compat
from kvledger_conformance.properties import CONTRACT, PROPERTIES, Impossible
from kvledger_conformance.suite import machines, shapes, targets
from kvledger_conformance.suite.driver import replay
from kvledger_conformance.suite.scenarios import SCENARIOS
from kvledger_conformance.suite.shapes import Limits

pytestmark = pytest.mark.starts_first

DEPTHS = {"kvledger": (1, 2), "kvledger-direct": (1, 2), "kvledger-decode": (1, 2)}
"""Steps in flight, by mode."""
SCENARIO_MARKS = {
    ("kvledger", 1): [pytest.mark.quick, pytest.mark.vllm_interface, pytest.mark.uses("impl/")],
    ("kvledger", 2): [pytest.mark.vllm_interface],
    ("kvledger-direct", 1): [pytest.mark.quick],
}
SCENARIO_RUNS = [
    pytest.param(
        mode, depth, scenario, id=f"{scenario.name}-{mode}-{depth}", marks=SCENARIO_MARKS.get((mode, depth), ())
    )
    for mode, depths in DEPTHS.items()
    for depth in depths
    for scenario in SCENARIOS
    if depth == 1 or scenario.shape.depth == 1  # a scenario of two steps runs as it is
]
MACHINE_RUNS = [
    *(
        pytest.param(mode, name, marks=pytest.mark.short if (mode, name) == ("kvledger", "everything") else ())
        for mode in ("kvledger", "kvledger-direct")
        for name, machine in machines.MACHINES.items()
        if machine.suits(targets.KVLEDGER) and name != "whole"  # test_whole.py
    ),
    *(("kvledger-decode", name) for name in ("stores", "everything", "hits")),
]


@pytest.mark.parametrize(("mode", "depth", "scenario"), SCENARIO_RUNS)
def test_scenario_breaks_nothing(mode, depth, scenario):
    shape = dataclasses.replace(scenario.shape, depth=max(depth, scenario.shape.depth))
    try:
        violation = replay(find(mode), shape, scenario.script)
    except Impossible as error:
        pytest.skip(str(error))
    assert violation is None, violation.story


@pytest.mark.deep
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_scenario_breaks_nothing_without_a_secret(scenario):
    try:
        violation = replay(find("kvledger").with_options(store_secret="off"), scenario.shape, scenario.script)
    except Impossible as error:
        pytest.skip(str(error))
    assert violation is None, violation.story


@pytest.mark.deep
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_scenario_breaks_nothing_with_secret_file(scenario, tmp_path):
    """The suite cannot find the block of such a key, so it reads each object back through the connector."""
    secret_file = tmp_path / "secret"
    secret_file.touch(mode=0o600)
    secret_file.write_text(random.Random(0).randbytes(32).hex())
    target = dataclasses.replace(find("kvledger"), options={"secret_file": str(secret_file)}, plain_objects=False)
    try:
        violation = replay(target, scenario.shape, scenario.script)
    except Impossible as error:
        pytest.skip(str(error))
    assert violation is None, violation.story


@pytest.mark.long
@pytest.mark.parametrize(("mode", "name"), MACHINE_RUNS)
def test_machine_finds_nothing(mode, name):
    search = machines.Search(name, find(mode))
    violation = search.first(16)
    assert violation is None, violation.story
    assert search.tally.runs == 16
    assert search.tally.actions.total() >= 160
    assert name != "damage" or search.tally.seen["damaged object read"] >= 1


@pytest.mark.long
@pytest.mark.parametrize("name", ["stores", "everything"])
@pytest.mark.parametrize("mode", DEPTHS)
def test_machine_finds_nothing_with_sliding_windows(mode, name):
    search = machines.Search(name, find(mode), Limits(windows=True))
    violation = search.first(12, seed=100)
    assert violation is None, violation.story
    assert {"preemption", "store", "window"} <= set(search.tally.seen)
    assert "attention" not in search.tally.seen


def test_blocks_that_are_released_with_the_first_slot_are_found(monkeypatch):
    copy_some = StagedSave._copy_some

    def release_early(store, progress, *rest):
        left = copy_some(store, progress, *rest)
        store.context.ledger.copied(progress.job.job_id)
        return left

    monkeypatch.setattr(StagedSave, "_copy_some", release_early)
    monkeypatch.setattr(RankLedger, "check_pinned", lambda _self, _job_id: None)  # kvledger's own check comes first
    (scenario,) = (s for s in SCENARIOS if s.name == "a store job of several staging slots")
    for past, name in ((frozenset(), "blocks-held-during-dma"), (scenario.past, scenario.breaks)):
        violation = replay(targets.KVLEDGER, scenario.shape, scenario.script, past=past)
        assert violation is not None
        assert violation.name == name


@pytest.mark.long
def test_machines_reach_what_they_are_for():
    """A run in which nothing happens proves nothing."""
    seen: set[str] = set()
    for name in ("stores", "loads", "late"):
        search = machines.Search(name, find("kvledger-direct"))
        assert search.first(12) is None
        seen |= set(search.tally.seen)
    assert {"preemption", "load", "id reused", "store", "late copy", "depth 1", "depth 2", "2 rank(s)"} <= seen


def test_two_steps_in_flight_are_what_they_claim(monkeypatch):
    """A request's block is written after core has given it back: the danger that depth brings is really there."""
    producer = compat.Shape(num_blocks=12, depth=2, role="kv_producer")
    monkeypatch.setattr(shapes, "draw_small", lambda *_, **__: producer)
    search = machines.Search("stores", find("kvledger"))
    assert search.first(10) is None
    assert {"written after it was freed", "preemption", "store"} <= set(search.tally.seen)


def test_scenarios_name_properties_that_exist():
    assert {s.breaks for s in SCENARIOS} <= set(PROPERTIES)
    assert len(CONTRACT) == len(PROPERTIES) - 1

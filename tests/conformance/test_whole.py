"""The generated test of the whole: kvledger on a busy engine, with drawn models, settings, clients and faults."""

import dataclasses
import inspect
import json
import textwrap

import pytest

from conformance.refinement.targets import find
from kvledger.scheduler import saves
from kvledger.scheduler.lookup.hits import Hits
from kvledger_conformance.engine import compat
from kvledger_conformance.suite import machines, runner, workloads
from kvledger_conformance.suite.driver import replay
from kvledger_conformance.suite.scenarios import SCENARIOS
from tests.conformance import strangers
from tests.formal.twins.shares_as_copies import put_back

pytestmark = pytest.mark.long

ATTENTION = 2
"""The first seed whose run draws plain attention, see `workloads.TURNS`."""
SHARES = [scenario for scenario in SCENARIOS if scenario.shape.heads == 1]


def search(runs=15, seed=0, **options):
    """The first violation, and what the runs have seen. kvledger must start in every drawn engine."""
    whole = machines.Search("whole", find("kvledger").with_options(**options))
    violation = whole.first(runs, seed)
    assert not whole.tally.left_out
    return violation, whole.tally.seen


def test_nothing_is_found():
    violation, seen = search(seed=80)
    assert violation is None, violation.story
    assert seen["expected hit"] >= 100
    assert {"attention", "window", "state", "draft", "priority", "default settings"} <= set(+seen)
    assert {"state beside copied heads", "more heads in windows", "MLA"} <= set(+seen)


@pytest.mark.parametrize("seed", [0, 1, 40, 76, *(pytest.param(seed, marks=pytest.mark.deep) for seed in (2, 3, 4))])
def test_a_share_that_is_taken_for_a_copy_is_found(seed):
    """In 0.3.0 ranks loaded each other's recurrent state that way. The deep seeds begin with models that have no such share."""
    with put_back(checked=False):
        violation, _ = search(seed=seed)
        assert violation is not None
        assert violation.name == "computes-on-right-bytes"
        assert "holds the share of rank" in violation.what
        shape = compat.Shape(**json.loads(json.dumps(dataclasses.asdict(violation.shape))))  # as in a finding's file
        assert replay(find("kvledger"), shape, violation.script).name == violation.name


@pytest.mark.parametrize("scenario", SHARES, ids=lambda scenario: scenario.name)
def test_a_scenario_finds_such_a_share_too(scenario):
    with put_back(checked=False):
        violation = replay(find("kvledger"), scenario.shape, scenario.script)
    assert violation is not None
    assert violation.name == scenario.breaks


def test_another_connector_gets_the_machine_without_the_models_that_it_cannot_serve(monkeypatch):
    monkeypatch.setattr(runner, "SCENARIOS", [])
    said: list[str] = []
    result = runner.run(strangers.of(strangers.Blocking), "dev", chosen=("whole",), say=said.append, shrink=False)
    assert result.errors == []
    assert result.machines[0]["runs"] > 0
    assert any("left out" in line and "SupportsHMA" in line for line in said)


@pytest.mark.deep
@pytest.mark.timeout(2700)  # five minutes of CPU time, beside other tests
def test_nothing_is_found_in_many_runs():
    violation, seen = search(36, seed=100)
    assert violation is None, violation.story
    assert {*workloads.FAMILIES, "depth 2", "preemption", "late copy", "long wait"} <= set(+seen)


def test_a_hint_that_reads_behind_the_last_name_is_found(monkeypatch):
    """In 0.2.0 a short prompt ended the engine that way."""
    right = textwrap.dedent(inspect.getsource(saves.Saves._choose_home))
    wrong, made = right.replace(", named - 1)", ")"), {}
    assert wrong != right
    exec(wrong, vars(saves), made)
    monkeypatch.setattr(saves.Saves, "_choose_home", made["_choose_home"])
    violation, _ = search(20, seed=ATTENTION)
    assert violation is not None
    assert (violation.name, violation.what.partition(":")[0]) == ("engine-alive", "IndexError")
    shape = compat.Shape(**json.loads(json.dumps(dataclasses.asdict(violation.shape))))  # as in a finding's file
    assert replay(find("kvledger"), shape, violation.script).what == violation.what


def test_a_load_that_is_timed_with_the_steps_of_others_is_found(monkeypatch):
    """In 0.2.0 a busy engine declined its hits that way."""
    emitted, took, begun = Hits.emitted, Hits.took, {}

    def emitted_at(hits, load, job):
        begun[job.job_id] = hits._clock()
        emitted(hits, load, job)

    monkeypatch.setattr(Hits, "emitted", emitted_at)
    monkeypatch.setattr(Hits, "took", lambda hits, job_id, _: took(hits, job_id, hits._clock() - begun[job_id]))
    violation, _ = search(20, seed=ATTENTION)
    assert violation is not None
    assert "a large cache would have had" in violation.what


def test_a_long_wait_for_a_silent_store_is_found():
    violation, _ = search(20, seed=ATTENTION, silence_timeout_s=60)
    assert violation is not None
    assert "while the engine computed nothing" in violation.what

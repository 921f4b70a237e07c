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
from kvledger_conformance.suite import machines, workloads
from kvledger_conformance.suite.driver import replay


def search(runs, seed=0, **options):
    """The first violation, and what the runs have seen."""
    machine = machines.machine_for("whole", find("kvledger").with_options(**options))
    return machines.run_machine(machine, "dev", seed=seed, max_examples=runs), machine.tally.seen


def test_nothing_is_found():
    violation, seen = search(9, seed=85)
    assert violation is None, violation.story
    assert seen["expected hit"] >= 100
    assert {"attention", "window", "state", "draft", "priority", "default settings"} <= set(+seen)


@pytest.mark.deep
def test_nothing_is_found_in_many_runs():
    violation, seen = search(36, seed=100)
    assert violation is None, violation.story
    assert {*workloads.FAMILIES, "depth 2", "preemption", "late copy", "long wait"} <= set(+seen)


def test_a_hint_that_reads_behind_the_last_name_is_found(monkeypatch):
    """In 0.2.0 a short prompt ended the engine that way."""
    right = textwrap.dedent(inspect.getsource(saves.Saves._offer))
    wrong, made = right.replace(", len(names) - 1)", ")"), {}
    assert wrong != right
    exec(wrong, vars(saves), made)
    monkeypatch.setattr(saves.Saves, "_offer", made["_offer"])
    violation, _ = search(20)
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
    violation, _ = search(20)
    assert violation is not None
    assert "a large cache would have had" in violation.what


def test_a_long_wait_for_a_silent_store_is_found():
    violation, _ = search(20, silence_timeout_s=60)
    assert violation is not None
    assert "while the engine computed nothing" in violation.what

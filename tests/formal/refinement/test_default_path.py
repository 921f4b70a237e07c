"""The Hypothesis machine on what a GPU runs by default: staged transfers, two steps in flight, and vLLM's faults."""

import functools
import re

import pytest

from conformance.refinement import machine
from conformance.tla import graph
from tests.formal.twins.edits import Edit, put_in
from tests.formal.twins.tables import ENTRIES

pytestmark = pytest.mark.starts_first

sliced = functools.cache(graph.export)


@pytest.mark.parametrize(
    ("name", "actions"),
    [
        pytest.param("promises", {"TakeBack", "FailStep", "KeepHash", "RankDrop"}, id="broken promises"),
        pytest.param("early", {"AdmitLoad", "FailStep", "RankDrop"}, id="an early load on two ranks"),
        pytest.param("stagedload", {"AdmitLoad", "Preempt"}, id="a load into a confirmed block"),
    ],
)
def test_the_connector_follows_the_model(name, actions):
    result = machine.run(sliced(name))
    assert result["failure"] == ""
    assert set(result["actions"]) >= {*actions, "RankCopied"}


@pytest.mark.parametrize(
    ("twin", "name", "finding"),
    [
        ("start-without-verdict", "promises", "does not hold job 1 on rank 1 until its verdict, but the model does"),
        ("mark-survives-allocation", "stagedload", "but the model has it unmarked"),
        ("base-not-checked", "promises", "block 2 keeps its hash, although its promise is broken"),
    ],
)
def test_the_machine_rejects_a_broken_rule_of_the_proof(twin, name, finding):
    with put_in(ENTRIES[twin]):
        assert finding in machine.run(sliced(name))["failure"]


def test_the_machine_rejects_a_load_that_is_not_early():
    with Edit("worker.fence:LoadFences.of", "self._previous", "self._own").applied():
        failure = machine.run(sliced("early"))["failure"]
    assert re.search(r"has WRONG BYTES in block \d of rank [12], but the model has the bytes of a$", failure)

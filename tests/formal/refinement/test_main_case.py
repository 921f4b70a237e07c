"""The Hypothesis machine on the model's main case, and on a connector that lacks a part of the fix."""

import contextlib
import functools
import re

import pytest

from conformance.model import manifest
from conformance.refinement import bugs, counterexamples, machine
from conformance.refinement.__main__ import main
from conformance.refinement.connector_adapter import ConnectorAdapter
from conformance.refinement.twins.patches import PATCHES
from conformance.refinement.world import Bounds
from conformance.tla import configurations, graph
from tests.formal.twins.edits import Edit

sliced = functools.cache(graph.export)


def test_the_connector_follows_the_main_case():
    assert configurations.of_slice("main").constants == configurations.of_model("MC").constants
    result = machine.run(sliced("main"))
    assert not result["failure"], result["failure"]
    assert set(result["actions"]) == {action for _, action, _ in sliced("main").edges} >= {"PreemptForSpace", "DmaFail"}


def test_the_connector_follows_a_request_that_resumes_beside_its_old_job():
    assert machine.run(sliced("retry"))["failure"] == ""


def story(name, wrong=machine.any_difference):
    return " ".join(machine.run(sliced(name), wrong=wrong)["failure"].split())


@pytest.mark.parametrize(("name", "comeback"), [("main", "Finish .* Arrive"), ("retry", "Preempt")])
def test_an_old_job_that_changes_the_request_with_its_id_is_found_without_luck(name, comeback, monkeypatch):
    monkeypatch.setattr(machine, "run_state_machine_as_test", lambda *_, **__: None)
    with Edit("protocol.ledger:Ledger._current", " and tracker.generation == entry.job.generation", "").applied():
        assert re.search(rf"{comeback} .* AdmitCompute .* job 1 counts as over.* => .*request", story(name))


def story_without_the_fix(issue):
    with bugs.BUGS[issue].patch():
        return story(issue, bugs.BUGS[issue].harm)


def test_without_pins_a_preemption_for_space_frees_a_block_under_its_copy():
    story = story_without_the_fix("52360")
    assert re.search(
        r"PreemptForSpace request 2: running -> waiting, blocks \[b(\d)\].* => block \1 is free while", story
    )


def test_with_a_counter_by_id_the_old_job_keeps_the_resumed_requests_block_for_ever():
    story = story_without_the_fix("51637")
    assert re.search(r"job 1 emitted.* Preempt request 1.* generation 2; job 2 emitted.* job 1 counts as over", story)
    assert story.endswith("=> block 2 is never freed, because the counter of request 1 is at -1")


def test_without_pins_the_connector_stores_the_wrong_bytes_that_tlc_predicts():
    (check,) = (check for check in manifest.load() if check.name == "Bug52360")
    (_, start), *steps = counterexamples.read(check.name, counterexamples.make(check), check.cfg_text()).steps

    def follow():
        with contextlib.closing(ConnectorAdapter(start, Bounds.read(check.cfg_text()))) as connector:
            return machine.Trace(connector, start, machine.any_difference).follow(steps), connector.stored(0, b"c")

    assert follow() == ("the connector counts 2 references to block 1, but the model counts 1 reference", None)
    with PATCHES["no-pins"]():
        assert follow() == ("", ("b", 0))


@pytest.mark.deep
@pytest.mark.parametrize(("issue", "harm"), [("52360", "is free while rank 1 copies it"), ("51637", "is never freed")])
def test_the_command_shows_the_connector_with_and_without_the_fix(issue, harm, capsys):
    assert main(["machine", "--bug", issue]) == 0
    with_fix, without_fix = capsys.readouterr().out.split("Without it")
    assert bugs.BUGS[issue].no_harm in with_fix
    assert harm in without_fix

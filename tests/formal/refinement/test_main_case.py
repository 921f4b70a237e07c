"""The Hypothesis machine on the model's main case, and on a connector with one of the two original bugs."""

import contextlib
import re

import pytest

from conformance.model import manifest
from conformance.refinement import bugs, counterexamples, machine
from conformance.refinement.__main__ import main
from conformance.refinement.connector_adapter import ConnectorAdapter
from conformance.refinement.twins.patches import PATCHES
from conformance.refinement.world import Bounds
from conformance.tla import configurations, graph


def test_the_connector_follows_the_main_case():
    assert configurations.of_slice("main").constants == configurations.of_model("MC").constants
    sliced = graph.export("main")
    result = machine.run(sliced)
    assert result["failure"] == ""
    assert set(result["actions"]) == {action for _, action, _ in sliced.edges} >= {"Compute", "PreemptForSpace"}


def story_without_the_fix(issue):
    with PATCHES[bugs.TWINS[issue]]():
        return " ".join(machine.run(graph.export(issue), wrong=bugs.freed_under_transfer)["failure"].split())


def test_without_pins_a_preemption_for_space_frees_a_block_under_its_copy():
    story = story_without_the_fix("52360")
    assert re.search(
        r"PreemptForSpace request 2: running -> waiting, blocks \[b(\d)\].* => block \1 is free while", story
    )


def test_with_reports_by_id_the_first_report_frees_the_block_of_the_ids_next_request():
    story = story_without_the_fix("51637")
    assert re.search(r"prompt c.* Finish request 2.*prompt d.* job 1 counts as over.* copies it for job 2$", story)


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
@pytest.mark.parametrize("issue", bugs.TWINS)
def test_the_command_shows_the_connector_with_and_without_the_fix(issue, capsys):
    assert main(["machine", "--bug", issue]) == 0
    with_fix, without_fix = capsys.readouterr().out.split("Without it")
    assert "no block is freed during its copy" in with_fix
    assert "is free while rank 1 copies it" in without_fix

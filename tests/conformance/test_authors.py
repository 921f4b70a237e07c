"""What an author writes: a target of a few lines, run from the command line or from the author's own pytest."""

import json
import re

import pytest

from kvledger_conformance import __main__ as cli
from kvledger_conformance import testing
from kvledger_conformance.connectors.example import example
from kvledger_conformance.connectors.hf3fs import hf3fs
from kvledger_conformance.connectors.multi import multi
from kvledger_conformance.connectors.simple_cpu import simple_cpu
from kvledger_conformance.engine.compat import RELEASE
from kvledger_conformance.suite import runner, verdicts
from kvledger_conformance.suite.scenarios import SCENARIOS
from tests.conformance import strangers
from tests.conformance.test_verdicts import NEVER_RESUMES, RECALL, broken, judged, named


@pytest.mark.parametrize("target", [example, simple_cpu, multi, hf3fs], ids=["example", "simple_cpu", "multi", "hf3fs"])
def test_a_connector_of_vllm_brings_a_hit(target):
    control = verdicts.control(target)
    assert control.verdict.holds, control.verdict
    assert not control.target.uses_store
    assert bool(control.replaced) == (target is not example)


def test_a_connector_that_pins_its_blocks_holds_under_a_slow_copy():
    assert judged(simple_cpu, NEVER_RESUMES).holds


@pytest.mark.parametrize(
    ("scenario", "finding"),
    [
        ("the store loses its objects", "load-errors-complete"),
        ("the client hangs up", "engine-alive"),
        ("a preempted request resumes in other blocks", "stored-bytes-right" if RELEASE < (0, 34) else None),
        (NEVER_RESUMES, "stored-bytes-right"),
    ],
)
def test_the_bugs_of_hf3fs_are_found(scenario, finding):
    assert broken(judged(hf3fs, scenario)) == finding


def test_extra_can_name_an_empty_folder(monkeypatch, tmp_path):
    monkeypatch.setattr(runner, "SCENARIOS", named("two requests share a hit"))
    target, file = f"{example.module}:ExampleConnector", tmp_path / "result.json"
    cli.main(
        ["--target", target, "--extra", '{"shared_storage_path": "{folder}/kv"}', "--machines=none", f"--json={file}"]
    )
    assert json.loads(file.read_text())["control"] == "holds"


def outcome(test, scenario):
    try:
        test(named(scenario)[0])
    except (pytest.fail.Exception, pytest.skip.Exception) as end:
        return type(end).__name__, str(end)
    return "Passed", ""


def test_each_scenario_is_a_test_of_the_authors_pytest():
    test = testing.scenario_tests(strangers.ignores_preemptions)
    assert test.pytestmark[0].args == ("scenario", SCENARIOS)  # type: ignore[attr-defined]
    assert outcome(test, RECALL) == ("Passed", "")
    assert outcome(test, "late put") == ("Skipped", "not checked: only a Mooncake client fails in this way")
    end, story = outcome(test, NEVER_RESUMES)
    assert (end, "=> stored-bytes-right" in story) == ("Failed", True)
    known = testing.scenario_tests(strangers.ignores_preemptions, known=["stored-bytes-right"])
    assert outcome(known, NEVER_RESUMES)[0] == "XFailed"


def test_no_test_passes_or_is_skipped_without_a_hit():
    assert outcome(testing.scenario_tests(strangers.of(strangers.Nothing)), "late put")[0] == "Failed"


def test_a_wrong_description_is_refused():
    with pytest.raises(ValueError, match="is not MODULE:CLASS"):
        testing.target("my_package.MyConnector")
    with pytest.raises(ValueError, match=re.escape("known has ['goes-idel']")):
        testing.scenario_tests(strangers.in_dictionary, known=["goes-idel"])

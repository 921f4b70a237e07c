"""The suite's own parts: shrinking, replay, reports, the command line, determinism."""

import dataclasses
import json

import pytest

from conformance.refinement.twins.patches import PATCHES
from kvledger.cli.timeline import Held, from_json
from kvledger_conformance import __main__ as cli
from kvledger_conformance.engine import compat
from kvledger_conformance.properties import Impossible
from kvledger_conformance.suite import report, runner, shrinking, targets
from kvledger_conformance.suite.driver import Script, driving, replay
from kvledger_conformance.suite.scenarios import SCENARIOS
from tests.support.earlier import changed_fields
from tests.support.processes import python

LONG: Script = [
    {"do": "add", "name": "y", "blocks": "b", "tail": 2, "tokens": 3},
    {"do": "steps", "count": 5},
    {"do": "hold", "rank": 0, "operation": "put"},
    {"do": "add", "name": "x", "blocks": "abc", "tail": 3, "tokens": 9},
    {"do": "step", "pace": "early"},
    {"do": "preempt"},
    {"do": "until_preempted"},
    {"do": "forget"},
    {"do": "steps", "count": 4},
]


@pytest.fixture
def no_pins():
    with PATCHES["no-pins"]():
        yield dataclasses.replace(targets.find("kvledger-direct"), refine=None)


def test_shrunk_script_is_shorter_and_breaks_the_same(no_pins):
    script, violation = shrinking.shrink(no_pins, compat.Shape(), LONG, "blocks-held-during-dma", budget_s=20)
    assert violation.name == "blocks-held-during-dma"
    assert len(script) <= 5
    again = replay(no_pins, compat.Shape(), script)
    assert again is not None
    assert again.what == violation.what


def test_a_finding_shows_the_blocks_that_it_is_about(no_pins):
    violation = replay(no_pins, compat.Shape(), LONG)
    assert violation is not None
    for part in ("put #", "blocks [", "=> blocks-held-during-dma"):
        assert part in violation.story
    line = from_json(violation.timeline)
    assert line.steps[-1].kind == "broken"
    assert violation.what in line.steps[-1].said
    (unsafe, *_) = [held for held in line._since if held.what == "unsafe"]
    assert f"{unsafe.row}, which is free" in violation.what
    assert unsafe._replace(what="queued") in line._since
    assert Held("owned", unsafe.row, "x") in [held for held, _, _ in line.spans]


def test_runs_are_functions_of_their_scripts():
    stories = []
    for _ in range(3):
        with driving(targets.find("kvledger"), compat.Shape(ranks=2)) as driver:
            driver.run([*LONG, {"do": "finish"}])
            stories.append(sorted(driver.story().splitlines()))
    assert stories[0] == stories[1] == stories[2]


def test_action_that_does_not_exist_is_refused_and_not_recorded():
    with driving(targets.find("kvledger"), compat.Shape()) as driver:
        with pytest.raises(Impossible):
            driver.do("step")
        assert driver.script == []


def test_report_of_a_broken_connector(no_pins, tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "SCENARIOS", SCENARIOS[:1])
    result = runner.run(no_pins, "dev", chosen=())
    page = report.markdown(result)
    assert "| `blocks-held-during-dma` | **broken** |" in page
    report.write_json(result, tmp_path / "result.json")
    stored = json.loads((tmp_path / "result.json").read_text())
    assert changed_fields("kvledger-conformance run", stored) == set()


def test_replay_file(no_pins, tmp_path, capsys):
    file = tmp_path / "finding.json"
    shape = dataclasses.asdict(compat.Shape())
    file.write_text(json.dumps({"target": "kvledger-direct", "shape": shape, "past": [], "script": LONG}))
    assert cli.main(["replay", str(file)]) == cli.EXIT_BROKEN
    assert "=> blocks-held-during-dma" in capsys.readouterr().out


@pytest.mark.parametrize("target", ["kvledger-sync", "naive:NaiveConnector", "vllm_connectors:simple_cpu"])
def test_a_stored_finding_replays_although_its_target_has_a_new_name(target, tmp_path):
    file = tmp_path / "finding.json"
    script = [{"do": "add", "name": "a", "blocks": "ab", "tail": 1, "tokens": 1}]
    file.write_text(json.dumps({"target": target, "shape": {}, "script": script}))
    assert cli.main(["replay", str(file)]) in (cli.EXIT_HOLDS, cli.EXIT_BROKEN)


def test_a_finding_replays_on_the_users_own_module_of_such_a_name(tmp_path, monkeypatch, capsys):
    (tmp_path / "vllm_connectors.py").write_text("raise RuntimeError('the module of the user')")
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "finding.json").write_text(json.dumps({"target": "vllm_connectors:multi", "shape": {}, "script": []}))
    assert cli.main(["replay", str(tmp_path / "finding.json")]) == cli.EXIT_USAGE
    assert "the module of the user" in capsys.readouterr().err


CRASH = """
import threading
from kvledger_conformance.__main__ import console
threading.Thread(target=threading.Event().wait).start()
console(run=lambda _: 1 / 0)
"""


def test_a_crash_ends_the_process_whatever_the_connector_s_threads_do():
    run = python("-c", CRASH, PYTHONHASHSEED="0")
    assert run.returncode == cli.EXIT_USAGE
    assert run.stderr.endswith("ZeroDivisionError: division by zero\n")

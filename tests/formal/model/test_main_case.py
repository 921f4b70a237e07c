"""The top of `spec/`, as a stranger uses it: with plain TLC, and with the commands that the README prints."""

import re
import shutil
import subprocess

import pytest

from conformance.model import main, manifest, vacuity
from conformance.tla import cfg, configurations, java, tlc, value
from conformance.tla.tlc import SPEC

README = (SPEC / "README.md").read_text(encoding="utf-8")
PRINTED = {command.split()[1]: command for command in re.findall(r"java -cp tla2tools.jar tlc2.TLC (.*)", README)}
"""TLC's arguments, by configuration."""


@pytest.fixture
def top(tmp_path):
    """A copy of the files at the top, without the folders below."""
    for file in [*SPEC.glob("*.tla"), *SPEC.glob("*.cfg")]:
        shutil.copy(file, tmp_path)
    (tmp_path / ".tlaplus").mkdir()
    (tmp_path / ".tlaplus/esc.txt").write_text("NO_STATISTICS\n")  # a newer TLC calls home
    return tmp_path


def plain_tlc(folder, arguments):
    """Without the runner's flags and library path, and so with TLC's check for deadlocks."""
    folders = [f"-Djava.io.tmpdir={folder}", f"-Duser.home={folder}"]
    command = [java.java(), *folders, "-cp", java.jar(), "tlc2.TLC", *arguments.split()]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=1200, check=False)
    return tlc.read(ended.stdout, ended.returncode)


@pytest.mark.deep
def test_the_printed_command_passes_the_main_case(top):
    run = plain_tlc(top, PRINTED["MC.cfg"])
    assert (run.result, run.distinct) == ("pass", manifest.counts()["MC"]["distinct"]), run.output


@pytest.mark.parametrize("arguments", [PRINTED["MC.cfg"], pytest.param("MC.tla", marks=pytest.mark.deep)])
def test_the_main_case_has_no_deadlock_on_one_rank(top, arguments):
    """The model once had no step for a scheduler that preempts a request, and then waits for that request's pin."""
    (top / "MC.cfg").write_text(cfg.read(SPEC / "MC.cfg").changed({"Ranks": "= {1}"}).text())
    run = plain_tlc(top, arguments)
    assert run.result == "pass", run.output


@pytest.mark.deep
def test_a_printed_configuration_of_another_model_runs_with_mc_tla(top, capsys):
    assert main.main(["--cfg", "MCOutage"]) == 0
    (top / "Printed.cfg").write_text(capsys.readouterr().out)
    run = plain_tlc(top, "-deadlock -config Printed.cfg MC.tla")
    assert (run.result, run.distinct) == ("pass", manifest.counts()["MCOutage"]["distinct"]), run.output


def steps(run, *actions):
    return [(action, value.state(text)) for action, text in run.trace if action in actions]


def test_52360_a_preempted_requests_block_is_overwritten_and_then_stored(top):
    run = plain_tlc(top, PRINTED["Bug52360.cfg"])
    assert (run.result, run.property) == ("invariant", "NoPoison"), run.output
    story = steps(run, "PreemptForSpace", "Compute", "DmaMove")
    assert [action for action, _ in story] == ["PreemptForSpace", "Compute", "DmaMove"]
    assert story[-1][1]["store"][0]["c", 0] == ("b", 0)


def test_51637_the_report_of_an_ids_first_request_ends_the_job_of_its_second(top):
    run = plain_tlc(top, PRINTED["Bug51637.cfg"])
    assert (run.result, run.property) == ("invariant", "PinnedNotFreed"), run.output
    assert [state["prompt"][1] for _, state in steps(run, "Arrive")] == [("c",), ("d",)]
    last = value.state(run.trace[-1][1])
    assert [job["state"] for job in last["rankJob"][0]] == ["gone", "running"]
    assert [entry["state"] for entry in last["ledger"]] == ["live", "done"]


@pytest.mark.deep
@pytest.mark.parametrize(("issue", "wrong"), [("52360", "Pins"), ("51637", "Reporters")])
def test_a_bug_passes_without_its_wrong_definition(top, issue, wrong):
    fixed = configurations.of_model(f"Bug{issue}").changed({wrong: ""})
    (top / f"Bug{issue}.cfg").write_text(fixed.text())
    assert plain_tlc(top, PRINTED[f"Bug{issue}.cfg"]).result == "pass"


def test_ci_breaks_each_property_of_the_main_case_with_a_mutant():
    in_ci = main.read(["--ci"])[1]
    (model,) = (check for check in in_ci if check.name == "MC")
    assert vacuity.unbroken(model, in_ci) == []
    assert model.ruled_out == ()
    assert "TypeOK" in {check.property for check in in_ci if check.base == "MC"}


def test_ci_runs_each_check_that_the_readme_names():
    named = set(re.findall(r"\./dev spec ((?:MC|Bug)\w*)", README))
    assert len(named) > 8
    assert named <= {check.name for check in main.read(["--ci"])[1]}

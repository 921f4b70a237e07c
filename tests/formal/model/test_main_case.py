"""The top of `spec/`, as a stranger uses it: with plain TLC, and with the commands that the README prints."""

import re
import shutil

import pytest

from conformance.model import main, manifest, vacuity
from conformance.tla import cfg, configurations, value
from conformance.tla.tlc import SPEC
from tests.formal.model.plain import PRINTED, README, plain_tlc


@pytest.fixture
def top(tmp_path):
    """A copy of the files at the top, without the folders below."""
    for file in [*SPEC.glob("*.tla"), *SPEC.glob("*.cfg")]:
        shutil.copy(file, tmp_path)
    return tmp_path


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


def test_51637_an_old_job_counts_for_the_resumed_request_whose_block_is_never_freed(top):
    run = plain_tlc(top, PRINTED["Bug51637.cfg"])
    assert (run.result, run.property) == ("invariant", "NoLeak"), run.output
    story = [action for action, _ in steps(run, "Arrive", "AdmitCompute", "Preempt", "Finish")]
    assert story == ["Arrive", "AdmitCompute", "Preempt", "AdmitCompute", "Finish"]
    last = value.state(run.trace[-1][1])
    assert (last["ledger"][1]["reportCount"], last["refCount"]) == (2, (0, 1))


@pytest.mark.deep
@pytest.mark.parametrize(("issue", "wrong"), [("52360", "Pins"), ("51637", "Count")])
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
    named = {name for names in re.findall(r"\./dev spec((?: \w[\w.-]*)+)", README) for name in names.split()}
    assert len(named) > 16
    assert named <= {check.name for check in main.read(["--ci"])[1]}

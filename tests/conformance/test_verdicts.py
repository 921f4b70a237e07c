"""The suite says only what it checked, accuses no right connector, and finds bugs in a store that it does not know."""

import dataclasses
import gc
import json
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from harness.store_secret import store_secret
from kvledger_conformance import __main__ as cli
from kvledger_conformance.engine import oracle
from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.engine.dma import Dma
from kvledger_conformance.properties import PROPERTIES
from kvledger_conformance.suite import driver, hangs, loading, recorder, runner, targets, verdicts
from kvledger_conformance.suite.scenarios import SCENARIOS
from tests.conformance import strangers
from tests.formal.twins.edits import Edit

RECALL = "a prompt is computed, forgotten and asked for again"
NEVER_RESUMES = "a preempted request never resumes"
LATE_FORWARD = "two steps in flight: a store is told while"
KVLEDGER_AS_CLASS = "kvledger.connector:MooncakeLedgerConnector"


def named(*starts):
    return [next(one for one in SCENARIOS if one.name.startswith(start)) for start in starts]


def judged(target, start, **options):
    control = verdicts.control(target)
    assert control.verdict.holds, control.verdict
    return verdicts.judge(control.target, named(start)[0], **options)


def broken(verdict):
    return verdict.violation and verdict.violation.name


@pytest.fixture
def run(tmp_path, capsys, monkeypatch):
    """The command on some scenarios: its status, its text and its JSON."""

    def command(target, *options, only=()):
        monkeypatch.setattr(runner, "SCENARIOS", named(*only) or SCENARIOS)
        file = tmp_path / "result.json"
        status = cli.main(["--target", target, "--machines", "none", "--no-shrink", "--json", str(file), *options])
        return status, capsys.readouterr().out, json.loads(file.read_text())

    return command


# -- honest verdicts -----------------------------------------------------------


@pytest.mark.parametrize(("name", "finding"), [("Nothing", "store-is-used"), ("Crashes", "engine-alive")])
def test_nothing_holds_for_a_connector_that_brings_no_hit(run, tmp_path, capsys, name, finding):
    status, text, result = run(f"{strangers.__name__}:{name}", "--markdown", str(tmp_path / "page.md"))
    assert status == cli.EXIT_BROKEN
    assert result["properties"] == dict.fromkeys(PROPERTIES) | {finding: False}
    assert result["why_not_checked"].keys() == set(result["not_checked"]) == PROPERTIES.keys() - {finding}
    cli.main(["guarantees", str(tmp_path / "result.json")])
    for said in (text, capsys.readouterr().out, (tmp_path / "page.md").read_text()):
        assert " holds " not in said.replace("holds exactly", "")
        assert "holds:" not in said


def test_a_property_holds_only_by_a_scenario_of_its_own_that_took_effect(run):
    idle = "a copy into blocks takes longer"  # this connector copies in its hook, where no delay reaches
    status, text, result = run(f"{strangers.__name__}:Blocking", only=(RECALL, idle))
    assert status == cli.EXIT_HOLDS
    assert [name for name, verdict in result["verdicts"].items() if verdict == "holds"] == ["store-is-used"]
    assert [name for name, value in result["properties"].items() if value] == ["store-is-used"]
    assert [one["name"] for one in result["scenarios"]] == [RECALL]
    why = result["why_not_checked"]["no-write-under-dma"]
    assert why == result["scenarios_not_checked"][0]["why"]
    assert "no transfer or copy arrived" in why
    assert f"no-write-under-dma          not checked  {why}" in text


@pytest.mark.parametrize(
    ("scenario", "why"),
    [
        ("existence check raises", "no call met the fault"),
        ("a call that holds blocks takes as long", "does not follow the suite's clock"),
        ("new weights", "no reset_cache"),
        ("silent store", "a hook waits for the store"),
        ("the forward raises", "cannot read its objects back"),
        ("the engine shuts down", "closed no client"),
        ("blocks of a preempted request", "no copy or call that still used a block"),
    ],
)
def test_a_scenario_without_effect_says_why(scenario, why):
    assert why in judged(strangers.of(strangers.Header), scenario).why


def test_a_store_that_outlives_its_engine_gives_no_verdict(run):
    strangers.InDictionary.objects.clear()
    status, _, result = run(f"{strangers.__name__}:InDictionary")
    assert status == cli.EXIT_USAGE
    assert "the store is not empty" in result["control"]
    assert set(result["properties"].values()) == {None}


@pytest.mark.parametrize("place", ["_check_transfer", "_check_alone"], ids=["main thread", "connector's thread"])
def test_an_error_of_the_suite_is_no_finding(run, monkeypatch, place):
    monkeypatch.setattr(Dma, place, oracle.cell if place == "_check_alone" else oracle.seed)
    status, text, result = run("kvledger-direct", only=("blocks of a preempted",))
    assert (status, result["violations"]) == (cli.EXIT_USAGE, [])
    assert "an error of the suite: TypeError" in result["errors"][0]
    assert result["errors"][0] in text


def test_a_method_that_the_simulated_store_lacks_is_no_finding():
    verdict = verdicts.control(strangers.of(strangers.AsksForMore)).verdict
    assert verdict.is_error
    assert "has no upsert" in verdict.why


# -- no false alarms -----------------------------------------------------------


@pytest.mark.parametrize("connector", [strangers.Header, strangers.Compresses, strangers.JoinsItsThread])
@pytest.mark.parametrize("scenario", [RECALL, NEVER_RESUMES, "the store loses", "two steps in flight: one rank"])
def test_a_right_connector_of_any_style_breaks_nothing(connector, scenario):
    verdict = judged(strangers.of(connector, late_forwards=True), scenario)
    assert verdict.holds, verdict


@pytest.mark.deep
@pytest.mark.parametrize("name", ["Blocking", "Header", "Compresses", "JoinsItsThread", "in_dictionary"])
def test_a_right_connector_breaks_nothing_in_a_whole_run(run, name):
    status, text, _ = run(f"{strangers.__name__}:{name}", "--reuse-ids", "never")
    assert status == cli.EXIT_HOLDS, text


@pytest.mark.long
def test_kvledger_named_as_a_class_breaks_nothing(run):
    status, text, result = run(KVLEDGER_AS_CLASS, "--extra", json.dumps({"store_secret": store_secret()}))
    assert status == cli.EXIT_HOLDS, text
    assert set(result["not_checked"]) == {"wrong-objects-refused", "refines-the-model"}


def test_any_target_can_have_late_forwards():
    """On CPU tensors kvledger waits for no event, which is wrong if a forward is late and the save is not held."""
    extra = json.dumps({"store_secret": store_secret()})
    target = dataclasses.replace(loading.target_for(KVLEDGER_AS_CLASS, extra), late_forwards=True)
    with Edit("protocol.rank:RankLedger.accept", "job.kind is Kind.STORE", "False").applied():
        assert broken(judged(target, LATE_FORWARD)) == "stored-bytes-right"


def test_any_target_can_follow_the_clock():
    def prepare(setup):
        setup.follow_clock(__name__)
        return {}

    with driver.driving(dataclasses.replace(strangers.of(strangers.Blocking), prepare=prepare), Shape()) as one:
        before = time.monotonic()
        one.do("wait", seconds=200)
        assert time.monotonic() - before == 200
        assert one.engine.follows_clock
    assert time.monotonic.__module__ == "time"


def test_the_oracle_knows_a_long_prompt():
    tokens = tuple(range(5000))
    assert oracle.cells(tokens, 0, 0, 0)[-1] == oracle.cell(oracle.cells(tokens[:-1], 0, 0, 0)[-1], tokens[-1])


def test_a_wait_with_a_timeout_ends_under_the_watch_for_hangs():
    with zmq.Context() as context, context.socket(zmq.PULL) as socket:
        socket.RCVTIMEO = 700
        with hangs.bounded(5), pytest.raises(zmq.Again):
            socket.recv()


def test_the_watch_for_hangs_reads_no_frames_of_a_running_thread(monkeypatch):
    """That was seen to corrupt the heap, once in some thousand steps."""
    monkeypatch.setattr(sys, "_current_frames", frames := Mock(return_value={}))
    assert judged(strangers.of(strangers.JoinsItsThread), RECALL).holds
    frames.assert_not_called()


def test_a_hang_names_the_line_of_the_connector(monkeypatch):
    monkeypatch.setattr(recorder, "HANG_S", 5.0)  # on a busy host, a healthy step may take more than a second
    gc.disable()  # otherwise the suite may interrupt a finalizer of an earlier test, which pytest counts as a failure
    try:
        violation = verdicts.control(strangers.of(strangers.Hangs)).verdict.violation
    finally:
        gc.enable()
    assert violation is not None
    line = int(violation.what.partition("strangers.py:")[2].split()[0])
    assert "the line of the hang" in Path(strangers.__file__).read_text().splitlines()[line - 1]


def test_scenarios_keep_to_the_rule_for_ids(run):
    only = ("the id of a finished request",)
    status, text, _ = run("offloading-connector", only=only)
    assert (status, "use --reuse-ids never" in text) == (cli.EXIT_BROKEN, True)
    assert run("offloading-connector", "--reuse-ids", "never", only=only)[0] == cli.EXIT_HOLDS


# -- bugs, without knowledge of the store --------------------------------------


@pytest.mark.parametrize("scenario", [NEVER_RESUMES, "a growing request takes"])
def test_a_block_that_is_reused_under_a_copy_is_found_by_reading_back(scenario):
    assert not verdicts.control(strangers.in_dictionary).target.uses_store
    assert judged(strangers.in_dictionary, scenario).holds
    assert broken(judged(strangers.ignores_preemptions, scenario)) == "stored-bytes-right"


def test_such_a_finding_is_shortened_and_replays(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "SCENARIOS", named(NEVER_RESUMES))
    monkeypatch.setattr(runner, "SCENARIO_SHRINK_S", 1.0)
    call = ["--target", f"{strangers.__name__}:ignores_preemptions", "--machines", "none", "--scripts", str(tmp_path)]
    assert cli.main(call) == cli.EXIT_BROKEN
    assert cli.main(["replay", str(tmp_path / "01-stored-bytes-right.json")]) == cli.EXIT_BROKEN


def test_a_call_on_a_closed_client_is_found():
    assert broken(judged(strangers.of(strangers.ClosesEarly), "the engine shuts down")) == "no-call-after-close"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # how its threads are ended
def test_a_failed_load_ends_the_request_of_vllms_connector_under_the_default_policy():
    (scenario,) = named("middle block of a load fails")
    ends = {}
    for target in (targets.VLLM, targets.KVLEDGER):
        with driver.driving(target, dataclasses.replace(scenario.shape, load_failures="fail")) as one:
            one.run([*scenario.script, {"do": "finish"}])
            ends[target.name] = one.engine.requests["b"].status.name
    assert ends == {"vllm": "FINISHED_ERROR", "kvledger": "FINISHED_LENGTH_CAPPED"}

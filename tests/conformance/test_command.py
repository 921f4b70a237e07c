"""The command in an author's CI: single scenarios, known failures, JUnit XML, and a log apart from the result."""

import json
import os
import re
from xml.etree import ElementTree

import pytest

from kvledger_conformance import __main__ as cli
from kvledger_conformance.suite import known, prose, runner, shrinking
from kvledger_conformance.suite.pair import PairDriver
from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS, SCENARIOS
from kvledger_conformance.usage import UsageError
from tests.conformance import strangers
from tests.conformance.test_hazards import BY_ID

WRONG = f"{strangers.__name__}:ignores_preemptions"
THREE = ("load/recall", "preempt/slow-save", "timeout/put")
"""For that connector, the first holds, the second is broken, and the third is not checked."""


@pytest.fixture
def run(tmp_path, capfd, monkeypatch):
    """The command on `THREE`: its status, and its output."""
    monkeypatch.setattr(runner, "SCENARIOS", [BY_ID[name] for name in THREE])
    monkeypatch.chdir(tmp_path)

    def command(*options, target=WRONG):
        status = cli.main(["--target", target, "--machines", "none", "--no-shrink", "--log", "log", *options])
        return status, "".join(capfd.readouterr())

    return command


def test_ids_are_unique_and_have_a_group():
    assert len(BY_ID) == len(SCENARIOS)
    assert all(re.fullmatch(r"[a-z]+/[a-z-]+", name) for name in BY_ID)


def test_each_action_can_be_told_in_words():
    assert prose.SENTENCES.keys() == {name.removeprefix("do_") for name in dir(PairDriver) if name.startswith("do_")}
    assert all(prose.told([action]).endswith(".") for scenario in SCENARIOS for action in scenario.script)


def test_no_scenario_names_an_internal_page():
    assert [one.source for one in SCENARIOS if re.search(r"\b[A-Z]-\d\d\b|\.md|contract", one.source)] == []


def test_the_scenarios_are_listed(capsys):
    assert cli.main(["scenarios"]) == cli.EXIT_HOLDS
    listed = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    assert listed == sorted(BY_ID) + sorted(one.id for one in PAIR_SCENARIOS)


def test_ids_and_groups_choose_scenarios_and_no_machine(tmp_path, capsys):
    file = tmp_path / "result.json"
    call = ["--target", WRONG, "--scenario", "load/recall,ids", "--scenario=heads/mla-with-state", "--json", str(file)]
    cli.main([*call, "--reuse-ids", "never", "--log", str(tmp_path / "log")])
    result = json.loads(file.read_text())
    ran = {one["id"] for one in result["scenarios"] + result["scenarios_not_checked"]}
    assert ran == {"load/recall", "ids/reused-at-once", "ids/failed-save", "heads/mla-with-state"}
    assert result["machines"] == []
    assert result["command"].endswith("--scenario load/recall,ids,heads/mla-with-state")
    assert (
        "scenario  load/recall (a prompt is computed, forgotten and asked for again): holds" in capsys.readouterr().out
    )


def test_a_wrong_id_is_refused_with_a_guess(run):
    status, text = run("--scenario", "load/recal")
    assert status == cli.EXIT_USAGE
    assert "did you mean load/recall?" in text


def test_the_screen_has_the_result_and_the_log_has_the_rest(run, tmp_path, monkeypatch):
    def noisy(*_):
        os.write(1, b"native output\n")
        os.write(2, b"native error\n")

    monkeypatch.setattr(strangers.IgnoresPreemptions, "wait_for_layer_load", noisy)
    status, text = run()
    assert status == cli.EXIT_BROKEN
    assert "scenarios  .Fs 3/3" in text
    assert "Each save of rank 0 is paused. Request a arrives" in text
    assert "Scenarios: 1 hold, 1 broken, 1 not checked." in text
    assert "native" not in text
    log = (tmp_path / "log").read_text()
    for part in ("native output", "native error", "timeout/put", "until_preempted", "=> blocks-held-during-dma"):
        assert part in log
    assert "until_preempted" in run("--verbose")[1]


def test_only_one_finding_of_each_property_is_shortened(monkeypatch):
    shrunk = []

    def shrink(target, shape, script, name, **options):
        shrunk.append(name)
        raise ValueError("not this time")

    monkeypatch.setattr(shrinking, "shrink", shrink)
    scenarios = [BY_ID[name] for name in ("preempt/slow-save", "async/preempt-slow-save", "copy/slow-out")]
    result = runner.run(strangers.ignores_preemptions, "dev", chosen=(), scenarios=scenarios)
    assert len(result.findings) == 3
    assert sorted(shrunk) == ["blocks-held-during-dma", "stored-bytes-right"]


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("preempt/slow-save  # our issue 7", cli.EXIT_HOLDS),
        ("blocks-held-during-dma", cli.EXIT_HOLDS),
        (BY_ID["preempt/slow-save"].name, cli.EXIT_HOLDS),
        ("preempt/never-resumes", cli.EXIT_BROKEN),
        ("# preempt/slow-save", cli.EXIT_BROKEN),
    ],
)
def test_only_a_known_failure_passes(run, tmp_path, line, status):
    (tmp_path / "known").write_text(f"{line}\n")
    assert run("--known", "known", "--json", "result.json")[0] == status
    assert json.loads((tmp_path / "result.json").read_text())["verdicts"]["blocks-held-during-dma"] == "broken"


def test_a_known_failure_that_holds_is_named(run, tmp_path):
    (tmp_path / "known").write_text("load/recall\npreempt/slow-save\n")
    status, text = run("--known", "known")
    assert status == cli.EXIT_HOLDS
    assert "hold now, so remove them from the file: load/recall." in text


def test_a_failed_control_is_never_a_known_failure(run, tmp_path):
    (tmp_path / "known").write_text("store-is-used\n")
    status, _ = run("--known", "known", "--junit", "result.xml", target=f"{strangers.__name__}:Nothing")
    assert status == cli.EXIT_BROKEN
    assert ElementTree.parse(tmp_path / "result.xml").find("testsuite").get("failures") == "1"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_known_failures_are_read_as_people_save_them(tmp_path, encoding):
    file = tmp_path / "known.txt"
    file.write_bytes("load/recall \r\n\r\n# für später\r\n\tgoes-idle".encode(encoding))
    assert known.read(file) == {"load/recall", "goes-idle"}


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"\ngoes-idel", r"known.txt:2: 'goes-idel' is no .*did you mean goes-idle"),
        (b"#" * (2 << 20), "1 MiB"),
        (None, "cannot be read"),
        ("goes-idle".encode("utf-16"), "known.txt is not UTF-8 text.*save it as UTF-8"),
        ("goes-idle  # für später".encode("cp1252"), "known.txt is not UTF-8 text"),
    ],
    ids=["a typo", "too large", "absent", "UTF-16", "Windows-1252"],
)
def test_a_wrong_file_of_known_failures_is_refused(tmp_path, content, said):
    if content is not None:
        (tmp_path / "known.txt").write_bytes(content)
    with pytest.raises(UsageError, match=f"(?s){said}"):
        known.read(tmp_path / "known.txt")


def outcomes(file):
    suite = ElementTree.parse(file).find("testsuite")
    totals = [int(suite.get(name)) for name in ("tests", "failures", "errors", "skipped")]
    return {case.get("name"): [child.tag for child in case] for case in suite}, totals


def test_junit_has_a_case_for_each_scenario(run, tmp_path):
    run("--junit", "result.xml")
    cases = {"store, forget, load": [], THREE[0]: [], THREE[1]: ["failure"], THREE[2]: ["skipped"]}
    assert outcomes(tmp_path / "result.xml") == (cases, [4, 1, 0, 1])
    (tmp_path / "known").write_text(THREE[1])
    run("--junit", "result.xml", "--known", "known")
    assert outcomes(tmp_path / "result.xml") == (cases | {THREE[1]: ["skipped"]}, [4, 0, 0, 2])


def test_junit_has_the_findings_of_machines_and_any_text_of_an_error(run, tmp_path, monkeypatch):
    def crash(_connector, metadata):
        if metadata.preempts:
            raise ValueError("<b> & \x00 \x1b[31m")

    monkeypatch.setattr(strangers.IgnoresPreemptions, "handle_preemptions", crash)
    (tmp_path / "known").write_text("blocks-held-during-dma\nstored-bytes-right\nload-errors-complete")
    run("--junit", "result.xml", "--machines", "stores", "--known", "known")
    failures = ElementTree.parse(tmp_path / "result.xml").findall(
        ".//testcase[@classname='kvledger-conformance.machines']/failure"
    )
    assert ["<b> & ? ?[31m" in failure.get("message") for failure in failures] == [True]

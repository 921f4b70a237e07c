"""Trace validation: traces of real engines are accepted by TLC; each corruption is rejected, at its event, by the named rule.

`conformance/event_traces/` holds traces made by `./dev trace run DIR --all`: real vLLM, real Mooncake.
"""

import gzip
import json
import re
from functools import cache
from pathlib import Path

import pytest
from typer.testing import CliRunner

from conformance.event_traces import check, recorded, rules, trace_file
from conformance.event_traces.scenarios import by_name
from kvledger.cli.app import app
from kvledger.errors import NotATraceError
from tests.formal.event_traces.corruptions import CORRUPTIONS, Events

ROOT = Path(__file__).resolve().parents[3]
TRACES = ROOT / "conformance" / "event_traces" / "accepted"

ACCEPTED = sorted(path.name.removesuffix(".jsonl.gz") for path in TRACES.glob("*.jsonl.gz"))
AFTER = 3  # events that a corrupted trace keeps after the corruption: it must be rejected before them


def load(name: str) -> Events:
    found = trace_file.read(TRACES / f"{name}.jsonl.gz")
    return [found.header, *found.events]


def save(path: Path, events: Events) -> Path:
    path.write_text("".join(json.dumps(e | {"seq": seq}) + "\n" for seq, e in enumerate(events)))
    return path


@pytest.fixture(scope="session")
def verdicts(tmp_path_factory):
    """Verdicts on a trace and on all of its corruptions, from one run of TLC."""

    @cache
    def of(name: str) -> dict[str, tuple[check.Verdict, int]]:
        folder = tmp_path_factory.mktemp(name)
        files, at = [TRACES / f"{name}.jsonl.gz"], {"": 0}
        for one in CORRUPTIONS:
            if one.trace == name:
                events = load(name)
                at[one.name] = one.corrupt(events)
                files.append(save(folder / f"{one.name}.jsonl", events[: at[one.name] + 1 + AFTER]))
        return dict(zip(at, zip(check.check_all(files), at.values(), strict=True), strict=True))

    return of


@pytest.mark.parametrize("name", ACCEPTED)
def test_recorded_run_is_accepted(verdicts, name):
    verdict, _ = verdicts(name)[""]
    assert verdict.accepted, verdict.story()
    assert verdict.events >= 200
    assert verdict.open_jobs == 0


@pytest.mark.parametrize("name", ACCEPTED)
def test_trace_contains_what_its_scenario_promises(name):
    """What only the workload can count (aborts by phase, how a reset ended) is checked when the trace is made."""
    seen = recorded.facts(load(name))
    counted = [m for m in by_name(name).must if not m.startswith(("aborted_", "resets_", "given_up"))]
    assert [m for m in counted if not seen[m]] == []


def test_a_trace_of_loads_within_a_step_is_still_read(tmp_path):
    """Earlier versions of kvledger could make them, with `load_async: false`."""
    file = TRACES.parent / "older" / "loads-within-a-step.jsonl.gz"
    assert check.main([str(file)]) == 0
    drawn = CliRunner().invoke(app, ["trace", "show", str(file), "-o", str(tmp_path / "page.html")])
    assert drawn.exit_code == 0, drawn.output


@pytest.mark.parametrize("corruption", CORRUPTIONS, ids=lambda c: f"{c.trace}-{c.name}")
def test_corrupted_trace_is_rejected_at_its_event(verdicts, corruption):
    verdict, at = verdicts(corruption.trace)[corruption.name]
    assert not verdict.accepted
    assert verdict.at == at - 1, verdict.story()  # the header is not an event
    assert corruption.rule in verdict.broken, verdict.story()
    assert verdict.event["action"] in verdict.story()
    assert rules.RULES[corruption.rule] in verdict.story()
    assert verdict.allowed


@pytest.mark.parametrize(
    ("name", "rule"),
    [
        pytest.param("early-release", "PinnedNotFreed", id="a connector that gives its block references back at once"),
        pytest.param("failed-loads-before-fix", "RequestIsAdmitted", id="kvledger before trace validation found a bug"),
    ],
)
def test_engine_with_a_wrong_connector_is_rejected_and_the_timeline_says_so(name, rule, tmp_path):
    """Not corrupted: recorded from real engines whose connector did what it must not."""
    file, told = TRACES.parent / "rejected" / f"{name}.jsonl.gz", tmp_path / "verdicts.json"
    assert check.main([str(file), "--json", str(told)]) == 1
    (verdict,) = json.loads(told.read_text())["traces"]
    assert not verdict["accepted"]
    assert verdict["broken"] == [rule]
    drawn = CliRunner().invoke(
        app, ["trace", "show", str(file), "--verdicts", str(told), "-o", str(tmp_path / "page.html")]
    )
    assert drawn.exit_code == 0, drawn.output
    assert rule in drawn.output


def test_a_rejection_says_what_was_allowed(verdicts):
    told = verdicts("storm-tp2")["forget_a_release"][0].allowed
    assert re.fullmatch(r"next must be Release of job \d+: [\d, ]+", told[0])
    told = verdicts("storm-tp2")["report_twice"][0].allowed
    assert re.fullmatch(r"reports still to come: job \d+ rank [01].*", told[0])


def test_every_rule_is_explained_and_broken_by_a_corruption():
    text = (ROOT / "spec" / "tools" / "Trace.tla").read_text()
    section = text.split("(* The rules of each event. *)")[1].split("(* The effects. *)")[0]
    named = set(re.findall(r"^\s*\[?([A-Z]\w+) \|->|\[([A-Z]\w+) \|->|, ([A-Z]\w+) \|->", section, re.MULTILINE))
    written = {name for names in named for name in names if name}
    assert written == set(rules.RULES) == {c.rule for c in CORRUPTIONS}


def test_lost_line_is_noticed(tmp_path):
    path = tmp_path / "gap.jsonl"
    lines = gzip.decompress((TRACES / "storm-tp2.jsonl.gz").read_bytes()).decode().splitlines()
    path.write_text("\n".join([*lines[:10], *lines[11:]]))
    with pytest.raises(NotATraceError, match="gap"):
        check.check_all([path])


def test_trace_of_another_version_is_refused(tmp_path):
    events = load("storm-tp2")
    events[0]["version"] = 1
    with pytest.raises(NotATraceError, match="version"):
        check.check_all([save(tmp_path / "old.jsonl", events)])

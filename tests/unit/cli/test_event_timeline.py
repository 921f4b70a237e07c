"""A trace as a timeline: who owns a block, which job pins and reads it, when that ends, and where a rule is broken."""

import json
from pathlib import Path

import pytest

from kvledger.cli import event_timeline
from kvledger.cli.timeline import Held, Timeline
from kvledger.errors import NotATraceError

TRACES = Path(__file__).parents[3] / "conformance" / "event_traces"
EARLY = TRACES / "rejected" / "early-release.jsonl.gz"


def spans(line: Timeline, row: str) -> set[tuple[Held, int, int]]:
    """What held of a block, from which event on and up to which, by their `seq`."""
    return {(held, start + 1, end + 1) for held, start, end in line.spans if held.row == row}


@pytest.fixture(scope="module")
def early() -> Timeline:
    """A real engine whose connector gave its references back at once: vLLM #52360."""
    return event_timeline.read(EARLY)


def test_a_block_has_its_owners_pins_and_reads_for_as_long_as_the_trace_says(early):
    assert {
        (Held("owned", "block 15", "r3", "generation 4"), 9, 17),
        (Held("owned", "block 15", "r4", "generation 5"), 19, 25),
        (Held("pinned", "block 15", "r3", "job 6"), 16, 81),
        (Held("reads", "block 15", "r3", "job 6", 0), 16, 80),
    } <= spans(early, "block 15")


def test_a_rule_is_broken_where_tlc_says_so(early):
    """TLC rejects this trace at its 19th event (conformance/event_traces/README.md)."""
    number, said = next(iter(early.broken.items()))
    assert number + 1 == 19
    assert "blocks 15–18 still in use by job 6 of r3" in said
    assert (Held("unsafe", "block 15", "r4", "job 6"), 19, 81) in spans(early, "block 15")


@pytest.mark.parametrize("path", sorted((TRACES / "accepted").iterdir()), ids=lambda path: path.name)
def test_what_tlc_accepts_breaks_nothing_and_leaves_nothing_held(path):
    line = event_timeline.read(path)
    assert line.broken == {}
    assert {held.what for held, _, _ in line.spans} == {"owned", "pinned", "reads", "writes"}
    assert not any(end > len(line.steps) for _, _, end in line.spans)
    assert line._since == {}


def write(path: Path, *events: dict[str, object]) -> Path:
    header = {"action": "Header", "version": 2, "ranks": 2, "blocks": 9, "block_size": 16}
    path.write_text("".join(json.dumps({**e, "seq": n}) + "\n" for n, e in enumerate([header, *events])))
    return path


BEGIN = {"action": "BeginGeneration", "req": "b", "gen": 2, "table": [4], "external": 0}
STORE = {
    "action": "EmitStore", "req": "a", "gen": 1, "job": 1, "table": [4], "hashes": ["x"], "blocks": [4], "names": ["x"],
}  # fmt: skip


def test_a_staged_store_reads_a_block_until_it_is_copied_on_each_rank(tmp_path):
    copied: list[dict[str, object]] = [{"action": "ApplyCopied", "job": 1, "rank": rank} for rank in (1, 0)]
    release = {"action": "Release", "job": 1, "blocks": [4]}
    report = {"action": "ApplyReport", "job": 1, "rank": 0, "result": "REFUSED", "bad": [0]}
    line = event_timeline.read(write(tmp_path / "staged.jsonl", STORE, *copied, release, report))
    assert {
        (Held("reads", "block 4", "a", "job 1", 0), 1, 3),
        (Held("reads", "block 4", "a", "job 1", 1), 1, 2),
        (Held("pinned", "block 4", "a", "job 1"), 1, 4),
        (Held("sends", "block 4", "a", "job 1", 0), 3, 5),
    } == spans(line, "block 4")
    assert line.steps[-1] == ("rank 0 reports job 1: the store had no space, 1 block not transferred.", "failed")


def test_a_block_may_be_shared_under_its_hash_while_it_is_read(tmp_path):
    shared = event_timeline.read(write(tmp_path / "shared.jsonl", STORE, {**BEGIN, "hashes": ["x"]}))
    assert shared.broken == {}
    taken = event_timeline.read(write(tmp_path / "taken.jsonl", STORE, {**BEGIN, "hashes": ["y"]}))
    assert list(taken.broken) == [1]


def test_blocks_that_a_window_has_slid_out_of_are_nobodys(tmp_path):
    slid = {**BEGIN, "table": [0, 0, 4], "hashes": ["x", "y", "z"]}
    assert event_timeline.read(write(tmp_path / "slid.jsonl", slid))


@pytest.mark.parametrize(
    "event",
    [
        {"action": "BeginGeneration", "req": "a", "gen": 1, "external": 0},
        {"action": "ApplyReport", "job": 7, "rank": 0, "result": "DONE", "bad": []},
        {**STORE, "names": []},
        {"action": "Unheard"},
    ],
)
def test_an_event_of_another_form_is_named(tmp_path, event):
    with pytest.raises(NotATraceError) as error:
        event_timeline.read(write(tmp_path / "odd.jsonl", event))
    assert "event 1 " in error.value.what


def test_a_header_without_its_fields_is_refused(tmp_path):
    path = tmp_path / "odd.jsonl"
    path.write_text('{"seq":0,"action":"Header","version":2}\n')
    with pytest.raises(NotATraceError, match="block_size, blocks, ranks"):
        event_timeline.read(path)


def test_of_a_trace_that_is_too_long_for_a_page_the_first_events_are_drawn(tmp_path, monkeypatch):
    monkeypatch.setattr(event_timeline, "MOST", 2)
    path, verdicts = write(tmp_path / "a long one.jsonl", STORE, STORE, STORE), tmp_path / "verdicts.json"
    line = event_timeline.read(path)
    assert len(line.steps) == 2
    assert "the first of 3" in line.about
    row = {"file": path.name, "accepted": False, "at": 2, "broken": ["OwedFirst"]}
    verdicts.write_text(json.dumps({"traces": [row]}))
    event_timeline.judge(line, path, verdicts)
    assert "event 3" in line.broken[1]


def test_tlcs_verdict_is_put_where_it_was_given(tmp_path):
    line, verdicts = event_timeline.read(EARLY), tmp_path / "verdicts.json"
    row = {"file": f"traces/{EARLY.name}", "accepted": False, "at": 3, "broken": ["OwedFirst"]}
    verdicts.write_text(json.dumps({"traces": [row]}))
    event_timeline.judge(line, EARLY, verdicts)
    assert "OwedFirst" in line.broken[3]
    with pytest.raises(NotATraceError, match=r"no verdict on other\.jsonl"):
        event_timeline.judge(line, Path("other.jsonl"), verdicts)

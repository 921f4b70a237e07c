"""The command's input and output."""

import gzip
import itertools
import json
import re

import pytest
from matplotlib.text import Text

from kvledger.analysis.misses import request_logs
from kvledger.analysis.misses.analysis import STORE_LACKS_BLOCK
from kvledger.cli import traces
from kvledger.cli.explain import command
from kvledger.cli.explain.words import LOAD_REMEDIES
from kvledger.scheduler.lookup.reasons import Reason
from tests.support.commands import kvledger


def two_tenants(fleet):
    """One tenant has a nonce at token 12, and the other tenant appends."""
    changing = fleet.text(3000)
    growing = []
    for _ in range(10):
        changing[12:15] = fleet.text(3)
        growing += fleet.text(1024)
        fleet.serve(changing, salt="a secret salt")
        fleet.serve(growing)
    fleet.close()
    return fleet


def lines_of(fleet):
    lines = [json.loads(line) for path in fleet.directory.iterdir() for line in path.read_text().splitlines()]
    return sorted(lines, key=lambda line: line["timestamp"])


def write(path, lines):
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


def test_the_text_ends_with_the_largest_avoidable_cause_and_its_remedy(fleets):
    text = kvledger("explain", two_tenants(fleets()).directory, "--by-tenant").stdout
    *_, verdict, examples, remedy = text.splitlines()
    assert verdict == "67% of the prefill is known text that comes after a change at token 12."
    assert examples == "Examples: the requests that arrived at 2027-01-15 08:02:40.000 and 08:03:00.000 UTC."
    assert remedy.startswith("Compare the two example prompts")
    assert "Group" not in text
    assert re.search(r"[0-9a-f]{12} +10 +0.0% +30,000 +90% after a change at token 12\s+no cache_salt +10 +81.8%", text)


@pytest.mark.parametrize(
    ("writes_back", "requests_between", "seconds", "detail"),
    [
        (False, 0, 1, ""),
        (True, 0, 1, "or_in_other_engine"),
        (True, 0, 99, "or_in_other_engine"),
        (True, 1, 1, "or_not_written_back"),
    ],
)
def test_a_miss_after_write_back_is_not_blamed_on_the_size_alone(
    fleets, tmp_path, writes_back, requests_between, seconds, detail
):
    """The two engines take turns. Only the policy of the engine that had the prompt matters."""
    fleet = fleets(store_tokens=0)
    prompt = fleet.text(3000)
    for text in (prompt, *[fleet.text(100)] * requests_between, prompt):
        fleet.serve(text, seconds=seconds)
    fleet.close()
    lines = lines_of(fleet)
    lines[0]["facts"] = {"writes_back": True} if writes_back else {"token_bytes": 1}
    verdict = json.loads(kvledger("explain", write(tmp_path / "saved", lines), "--json").stdout)["verdict"]
    assert (verdict["cause"], verdict["detail"]) == ("evicted", detail)
    assert ("write_policy: write_through" in verdict["remedy"]) == writes_back


def test_further_tenants_share_a_row(fleets, monkeypatch):
    monkeypatch.setattr(request_logs, "MOST_TENANTS", 1)
    first, others = two_tenants(fleets()).explain("--by-tenant")["tenants"]
    assert (first["verdict"]["position"], others["tenant"], others["computed_tokens"]) == (12, "all others", 10_240)


def test_batches_do_not_change_the_answer_and_show_progress(fleets, monkeypatch):
    fleet = two_tenants(fleets())
    at_once = fleet.explain()
    monkeypatch.setattr(request_logs, "BATCH_REQUESTS", 1)
    monkeypatch.setattr(traces, "PROGRESS_EVERY_S", 0)
    result = kvledger("explain", fleet.directory, "--json")
    assert (json.loads(result.stdout), "explaining: 50%" in result.stderr) == (at_once, True)


def test_a_reader_who_records_the_right_guess_with_another_key_finds_nothing_in_common(fleets):
    real, guess = (lines_of(two_tenants(fleets(key=key)))[0] for key in (b"one", b"other"))
    assert set(real["hash_ids"]).isdisjoint(guess["hash_ids"])
    equal = {name for name, value in real["prefill"].items() if guess["prefill"][name] == value}
    assert equal == {"hit", "reason", "saved", "ended_ms"}
    assert "secret" not in str(real)


def test_a_fork_compares_no_prompts_of_two_tenants(fleets):
    fleet = fleets()
    for salt in "aabbaa":
        fleet.serve([5] * 12 + fleet.text(200), salt=salt)
    fleet.close()
    assert [line["prefill"].get("fork") for line in lines_of(fleet)] == [None] * 4 + [12] * 2


def test_a_record_is_read_as_people_save_it(fleets, tmp_path):
    fleet = two_tenants(fleets())
    text = "\r\n\r\n".join(map(json.dumps, reversed(lines_of(fleet))))
    (tmp_path / "saved").write_bytes(gzip.compress(text.encode("utf-8-sig")))
    assert json.loads(kvledger("explain", tmp_path / "saved", "--json").stdout) == fleet.explain()


@pytest.mark.parametrize(
    "wrong", [{"marks": "AAAA"}, {"fine_ids": "!"}, {"hit": -1}, {"hit": 3001}, {"fine_tokens": 0}]
)
def test_a_wrong_line_is_named(fleets, tmp_path, wrong):
    lines = lines_of(two_tenants(fleets()))
    lines[2]["prefill"] |= wrong
    result = kvledger("explain", write(tmp_path / "wrong", lines))
    assert (result.exit_code, "wrong, line 3: " in result.stdout, next(iter(wrong)) in result.stdout) == (1, True, True)


def old_lines(**fields):
    """Two prompts of 1,024 tokens take turns, in the form of 0.6.0."""
    line = {"input_length": 1024, "output_length": 1, "engine": "0000000a"} | fields
    return [line | {"timestamp": 1.8e12 + 1000 * turn, "hash_ids": [turn % 2, turn % 2 + 2]} for turn in range(6)]


@pytest.mark.parametrize(
    ("fields", "evicted"), [({}, {}), ({"facts": {"token_bytes": 1, "memory_bytes": 1300}}, {"evicted": 4096})]
)
def test_a_record_of_0_6_0_shows_its_evictions(tmp_path, fields, evicted):
    path = write(tmp_path / "old", old_lines(**fields))
    report = json.loads(kvledger("explain", path, "--json", "--by-tenant", "--plot", tmp_path / "plot.svg").stdout)
    assert {row["cause"]: row["tokens"] for row in report["causes"]} == {"new": 2048} | evicted
    assert (report["simulated"], "record again" in str(report["warnings"])) == (True, True)


def test_old_lines_beside_new_lines_are_left_out_with_a_warning(fleets):
    fleet = two_tenants(fleets())
    write(fleet.directory / "requests-0000000a-000000.jsonl", old_lines())
    report = fleet.explain()
    assert (report["verdict"]["position"], "6 requests are left out" in str(report["warnings"])) == (12, True)


def test_the_reasons_are_those_of_the_engine():
    assert LOAD_REMEDIES.keys() | STORE_LACKS_BLOCK < {reason.name.lower() for reason in Reason}


@pytest.mark.parametrize("flags", [[], ["--by-tenant"]])
@pytest.mark.parametrize("reasons", [1, 23])
def test_no_label_of_the_plot_overlaps_and_names_stay_text(tmp_path, monkeypatch, flags, reasons):
    boxes = {}

    def note(text, renderer):
        if text.get_visible() and text.get_text():
            boxes[text] = text.get_window_extent(renderer)

    monkeypatch.setattr(Text, "draw", note)
    monkeypatch.setattr(command, "write_plot", lambda figure, _: figure.draw_without_rendering())
    lines = []
    for number in range(1237):
        name = f"$\\x$\x1b[bold]{number % reasons}"
        prefill = {"hit": 0, "stored": 333, "reason": name, "tenant": name}
        lines.append(
            {"timestamp": 1.8e12 + number, "input_length": 333, "output_length": 1, "hash_ids": [], "prefill": prefill}
        )
    result = kvledger("explain", write(tmp_path / "record", lines), "--plot", "plot.png", *flags)
    assert (result.exit_code, "\x1b" in result.stdout, len(boxes) > 10) == (0, False, True)
    assert [pair for pair in itertools.combinations(boxes, 2) if boxes[pair[0]].overlaps(boxes[pair[1]])] == []
    assert [text for text, box in boxes.items() if text.figure.bbox.count_contains(box.corners()) < 4] == []

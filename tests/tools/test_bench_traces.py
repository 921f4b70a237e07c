"""Trace files, the ideal caches, and how `./dev bench replay` is called."""

import functools
import gzip
import itertools
import json
import random
import sys

import pytest

from bench import __main__ as command
from bench import report
from bench.harness import Findings
from bench.replay import caches, trace
from bench.replay.trace import Arrival, TraceError

RECORDS = [
    {"timestamp": 0, "input_length": 1100, "output_length": 20, "hash_ids": [7, 8, 9]},
    {"timestamp": 1500, "input_length": 1536, "output_length": 0, "hash_ids": [7, 5, 8]},
]
ARRIVALS = [Arrival(0.0, [0, 1], 20, 76), Arrival(1.5, [0, 2, 3], 0)]
FIRST, SECOND = map(json.dumps, RECORDS)
TEXT = f"{FIRST}\n{SECOND}\n"
FORMS = {
    "plain": TEXT.encode(),
    "notepad": TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": TEXT.encode("utf-16"),
    "gzip": gzip.compress(TEXT.encode()),
    "array": json.dumps(RECORDS, indent=2).encode(),
    "comment and gaps": f"# a trace\r\r{FIRST}\r  \r{SECOND}".encode(),
    "other numbers": TEXT.replace("1100", "1.1e3").replace("1536", '"1536"').replace("[7, 5", "[7.0, 5").encode(),
    "further field": TEXT.replace("{", '{"user": "Zoë", ').encode("cp1252"),
}


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "trace.jsonl"
    path.write_text(TEXT)
    return path


def refusal(file):
    with pytest.raises(TraceError) as caught:
        trace.read(file)
    return caught.value.line, caught.value.field


@pytest.mark.parametrize("form", FORMS)
def test_a_trace_is_read_as_people_save_it(file, form):
    file.write_bytes(FORMS[form])
    assert trace.read(file).arrivals == ARRIVALS


def test_the_earliest_requests_are_taken(file):
    file.write_text(f"{SECOND}\n{FIRST}")
    assert [one.at_s for one in trace.read(file, 1).arrivals] == [0]


@pytest.mark.parametrize(
    ("old", "new", "field"),
    [
        ("1500", '"noon"', "timestamp"),
        ("1500", "NaN", "timestamp"),
        ("1536", "-1", "input_length"),
        ("1536", "1.536", "input_length"),
        ("1536", "true", "input_length"),
        ("1536", "1e9", "input_length"),
        ("output_length", "output", "output_length"),
        ("1536", "48", "hash_ids"),
        ("5, 8", "null, 8", "hash_ids"),
        ("]}", "", "request"),
        (SECOND, "0,1536,0", "request"),
    ],
)
def test_a_wrong_request_is_refused_with_line_and_field(file, old, new, field):
    file.write_text(f"{FIRST}\n\n{SECOND.replace(old, new)}\n{FIRST}")
    assert refusal(file) == (3, field)


@pytest.mark.parametrize(
    "data", [b"", FORMS["gzip"][:-9], gzip.compress(9 * TEXT.encode())], ids=["empty", "cut", "too large"]
)
def test_an_unusable_file_is_refused(file, data, monkeypatch):
    monkeypatch.setattr(trace, "MOST_BYTES", 8 * len(TEXT))
    file.write_bytes(data)
    assert refusal(file) == (0, "file")


def hit(prompt, cache):
    return len(list(itertools.takewhile(cache.__contains__, prompt)))


def best_of_all_choices(prompts, capacity):
    @functools.cache
    def best(number, cache):
        if number == len(prompts):
            return 0
        there = sorted({*cache, *prompts[number]})
        choices = itertools.combinations(there, min(capacity, len(there)))
        return hit(prompts[number], cache) + max(best(number + 1, kept) for kept in choices)

    return best(0, ())


def hits_among_the_latest(prompts, capacity):
    return sum(
        hit(prompt, list(dict.fromkeys(itertools.chain(*reversed(prompts[:number]))))[:capacity])
        for number, prompt in enumerate(prompts)
    )


@pytest.mark.parametrize("capacity", [0, 1, 2, 3, 5])
def test_the_ideal_caches_agree_with_brute_force(capacity):
    chance = random.Random(capacity)
    for _ in range(60):
        paths = ["".join(chance.choices("12", k=chance.randrange(4))) for _ in range(9)]
        prompts = [list(map(int, itertools.accumulate(path))) for path in paths]
        assert caches.perfect_hits(prompts, capacity) == best_of_all_choices(prompts, capacity)
        assert caches.lru_hits(prompts, capacity) == hits_among_the_latest(prompts, capacity)
        assert caches.possible_hits(prompts) == hits_among_the_latest(prompts, 99)


@pytest.mark.parametrize(
    "call", ["replay", "--requests 5", "replay --trace {}.gone", "burst --trace {}", "replay --trace {} --requests 0"]
)
def test_a_wrong_call_ends_with_2(file, call, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["bench", *call.format(file).split()])
    with pytest.raises(SystemExit) as caught:
        command.main()
    assert caught.value.code == 2


def test_the_replay_runs_only_with_a_trace_and_keeps_the_other_results(file, tmp_path, monkeypatch):
    def measure(names, *, keep, **_):
        keep(found := Findings(notes={**report.configuration(names, quick=False), "names": names, "failed": []}))
        return found

    monkeypatch.setattr(command, "measure", measure)
    for call in ([], ["replay", "--trace", str(file)]):
        monkeypatch.setattr(sys, "argv", ["bench", *call, "--results", str(tmp_path)])
        assert command.main() == 0
    others, replay = (json.loads((tmp_path / name).read_text()) for name in ("result.json", "replay/result.json"))
    assert set(others["configuration"]["names"]) == command.BENCHMARKS.keys() - command.APART.keys()
    assert replay["configuration"]["names"] == ["replay"]

"""The traces of `./dev bench replay`, and how it is called."""

import json
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from bench import __main__ as command
from bench import fair_disk, report
from bench.harness import Findings, Options
from bench.replay import agents, trace
from bench.replay.arrival import Arrival

pytestmark = pytest.mark.covers("bench/")

TEXT = """{"timestamp": 1500, "input_length": 1536, "output_length": 0, "hash_ids": [7, 5, 8]}
{"timestamp": 0, "input_length": 1100, "output_length": 20, "hash_ids": [7, 8, 9]}
"""


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "trace.jsonl"
    path.write_text(TEXT)
    return path


def test_the_earliest_requests_are_taken(file):
    assert trace.read(file, 1).arrivals == [Arrival(0.0, [7, 8], 20, 76)]


def test_the_turns_of_an_agent_share_blocks_and_two_sessions_share_none(tmp_path):
    def request(at_s, ids):
        return {"t": at_s, "type": "n", "in": 64 * len(ids), "out": 9, "hash_ids": list(ids)}

    nested = {"t": 10, "requests": [request(2, [*range(15), 99])]}
    session = {
        "block_size": 64,
        "requests": [request(0, range(20)), nested, request(30, range(24)), request(1e9, [1])],
    }
    files = [tmp_path / "a.json", tmp_path / "b.json"]
    for path in files:
        path.write_text(json.dumps(session))
    lines = agents.convert(files, sessions=2, minutes=1000, seed=0)
    start, least = lines[0].timestamp, lines[0].hash_ids[0]
    turns = [(line.timestamp - start, [number - least for number in line.hash_ids]) for line in lines[:3]]
    assert turns == [(0, [0, 1, 2]), (12_000, [0, 3]), (30_000, [0, 1, 4])]
    assert len({number for line in lines for number in line.hash_ids}) == 10


@pytest.mark.parametrize(
    "call",
    [
        "replay",
        "fair_disk",
        "--requests 5",
        "replay --trace {}.gone",
        "burst --trace {}",
        "replay --trace {} --requests 0",
    ],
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


def test_the_benchmark_of_a_fair_disk_tier_finds_the_hits_that_a_flood_takes(monkeypatch):
    """A document is asked for again after 20 requests, in which the flood writes the tier's size."""
    monkeypatch.setattr(fair_disk, "CASES", [fair_disk.Case(None, writers=2, has_flood=True)])
    monkeypatch.setattr(fair_disk, "WARM_UP", 0.0)
    prompts = [[number, number + 1] if number % 80 else [0, 1] for number in range(0, 800, 4)]
    found = fair_disk.run(
        trace.Trace("t", [Arrival(0.0, one, 0, 0) for one in prompts]), Options(quick=True, say=print)
    )
    assert "| 0.0% | 4.5% | +4.5 |" in found.tables[-1]


def test_a_benchmark_that_fails_keeps_the_earlier_results(file, tmp_path, monkeypatch):
    def replay(outcome):
        monkeypatch.setitem(sys.modules, "bench.replay.runs", SimpleNamespace(run=Mock(side_effect=[outcome])))
        code = command.main()
        return (
            code,
            (tmp_path / "replay/result.md").read_text().rpartition("\n\n")[2],
            (tmp_path / "replay/unfinished").exists(),
        )

    monkeypatch.setattr(sys, "argv", ["bench", "replay", "--trace", str(file), "--results", str(tmp_path)])
    assert replay(Findings(tables=["first"])) == (0, "first\n", False)
    assert replay(TimeoutError()) == (1, "first\n", True)
    assert replay(Findings(tables=["second"])) == (0, "second\n", False)

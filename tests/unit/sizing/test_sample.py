"""Which requests of a long trace are kept. A block has one token."""

import json
import os
from pathlib import Path

import pytest

from kvledger.sizing import sample
from kvledger.sizing.reading import TraceError
from kvledger.sizing.sample import read_sample


def line(at, ids, **more):
    fields = {"timestamp": at, "input_length": len(ids), "output_length": 1, "hash_ids": ids, "block_tokens": 1}
    return json.dumps(fields | more) + "\n"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "trace"


@pytest.mark.parametrize("limit", ["MOST_REQUESTS", "MOST_CHARACTERS"])
def test_either_limit_keeps_whole_conversations_and_tells_their_share(file, monkeypatch, limit):
    """Each conversation has two turns behind a system prompt of two blocks."""
    text = "".join(line(1000 + n, [1, 2, 1000 + n, *[7] * turn]) for turn in range(2) for n in range(800))
    file.write_text(text + '{"timestamp"')
    monkeypatch.setattr(sample, limit, {"MOST_REQUESTS": 1600, "MOST_CHARACTERS": len(text)}[limit] // 4)
    monkeypatch.setattr(sample, "SEARCHED_SHARE", 1)
    monkeypatch.setattr(sample, "COMMON_SHARE", 0.1)
    made = read_sample([file])
    firsts, seconds = made.requests[::2], made.requests[1::2]
    assert [(one.at_ms, one.tokens + 1) for one in firsts] == [(one.at_ms, one.tokens) for one in seconds]
    assert (made.all_requests, len(made.warnings), {one.common for one in made.requests}) == (1600, 1, {2})
    assert made.share == len(made.requests) / 1600 == pytest.approx(0.25, rel=0.2)


def test_only_a_trace_above_the_limit_is_refused_from_a_pipe(monkeypatch):
    def from_pipe():
        reading, writing = os.pipe()
        with open(reading), open(writing, "w") as pipe:
            pipe.write(line(0, [1]) * 4)
            pipe.close()
            return read_sample([Path(f"/dev/fd/{reading}")])

    monkeypatch.setattr(sample, "MOST_REQUESTS", 4)
    assert len(from_pipe().requests) == 4
    monkeypatch.setattr(sample, "MOST_REQUESTS", 3)
    with pytest.raises(TraceError, match="pipe"):
        from_pipe()


def test_each_engine_has_its_latest_facts_and_the_latest_of_all_come_last(file):
    order = [(3, "a"), (1, "a"), (2, "b")]
    file.write_text("".join(line(at, [1], engine=engine, facts={"token_bytes": at}) for at, engine in order))
    made = read_sample([file])
    assert [(engine, facts.token_bytes) for engine, facts in made.facts.items()] == [("b", 2), ("a", 3)]
    assert made.seconds == 0.002


def test_a_trace_without_a_whole_block_is_refused(file):
    file.write_text(line(0, []))
    with pytest.raises(TraceError, match="no prompt with a full block"):
        read_sample([file])

"""The traces of other tools. The fields are those of LMCache 0.5.7, of AIPerf 0.13 and of the README of Qwen Bailian's traces."""

import json
from os.path import commonprefix

import pytest

from kvledger.analysis.sizing.reading import TraceError
from kvledger.analysis.sizing.trace import read_trace
from kvledger.scheduler.request_log.format import TimeUnit


@pytest.fixture
def read(tmp_path):
    def read(lines, **options):
        path = tmp_path / "trace.jsonl"
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        with read_trace([path], **options) as trace:
            return list(trace), trace

    return read


def shared_tokens(one, other):
    return len(commonprefix([one.ids, other.ids])) // 8 * one.block_tokens  # noqa: RUF071 - these are no paths


def lookup(second, tokens, chunks, model="a"):
    line = {"timestamp": 1_800_000_000 + second, "request_id": f"cmpl-{second}", "model_name": model, "chunk_size": 256}
    line |= {"seq_len": tokens, "dtypes": ["torch.bfloat16"], "shapes": [[2, 32, 256, 1024]]}
    return line | {"chunk_hashes": ["0x" + 64 * digit for digit in chunks]}


def turn(session, tokens, ids, **more):
    return {"session_id": session, "input_length": tokens, "output_length": 100, "hash_ids": ids, **more}


def test_lmcaches_log_has_seconds_and_names_its_chunks_size(read):
    (first, second), trace = read([lookup(0, 600, "ab"), lookup(1.5, 1024, "abc")])
    assert (second.at_ms - first.at_ms, second.tokens, second.blocks) == (1500, 1024, 4)
    assert (shared_tokens(first, second), trace.warnings) == (512, [])


def test_models_in_lmcaches_log_share_nothing(read):
    requests, trace = read([lookup(0, 600, "ab"), lookup(1, 600, "ab", model="b")])
    assert shared_tokens(*requests) == 0
    assert "2 values of model_name" in trace.warnings[0]


def test_bailian_has_seconds_small_blocks_and_chains_of_turns(read):
    common = {"input_length": 41, "output_length": 9, "type": "text", "hash_ids": [1, 2, 3]}
    parents = enumerate([-1, -1, 0, 2, 1])
    requests, trace = read(
        [common | {"chat_id": own, "parent_chat_id": parent, "timestamp": own / 4} for own, parent in parents]
    )
    assert [(one.at_ms, one.session) for one in requests] == [(0, "0"), (250, "1"), (500, "0"), (750, "0"), (1000, "1")]
    assert (shared_tokens(*requests[:2]), trace.warnings) == (32, [])


def test_a_fixed_schedule_needs_no_output_length(read):
    requests, trace = read([{"timestamp": at, "input_length": 600, "hash_ids": [1, at]} for at in (0, 750)])
    assert (requests[1].at_ms, shared_tokens(*requests), trace.warnings) == (750, 512, [])


def test_aiperfs_later_turns_are_appended_to_their_session(read):
    lines = []
    for session, start in (("a", 0), ("b", 1000)):
        lines += [
            turn(session, 1100, [1, 2, 3], timestamp=start),
            turn(session, 900, [4, 5], delay=5000),
            turn(session, 10, [6], delay=2000),
        ]
    requests, trace = read(lines)
    of_a = [one for one in requests if one.session == "a"]
    assert [(one.at_ms, one.tokens) for one in of_a] == [(0, 1100), (5000, 2100), (7000, 2210)]
    assert [shared_tokens(of_a[-1], one) for one in requests] == [1024, 1024, 2048, 1024, 2048, 1024]
    assert "line 2: each later turn is appended" in trace.warnings[-1]


def test_sessions_of_whole_prompts_stay_whole_also_if_a_turn_begins_anew(read):
    prompts = [[1, 2], [3], [3, 4], [3, 4, 5]]
    requests, trace = read([turn(0, 512 * len(ids), ids, timestamp=1000 * at) for at, ids in enumerate(prompts)])
    assert [(one.session, one.tokens) for one in requests] == [("0", 1024), ("0", 512), ("0", 1024), ("0", 1536)]
    assert trace.warnings == []


def test_requests_without_times_keep_their_order(read):
    requests, trace = read([{"input_length": tokens, "hash_ids": [1]} for tokens in (700, 600)])
    assert ([one.tokens for one in requests], trace.has_times) == ([700, 600], False)
    assert "no rate is known" in trace.warnings[0]


def test_tokens_without_ids_are_new(read):
    lines = [turn(None, 2048, ids, timestamp=at) for at, ids in enumerate([[1], [1], None, None])]
    requests, trace = read(lines, block_tokens=512)
    assert (shared_tokens(*requests[:2]), shared_tokens(*requests[2:]), {one.blocks for one in requests}) == (
        512,
        0,
        {4},
    )
    assert "line 1: hash_ids does not cover" in trace.warnings[0]


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([lookup(0, 600, "ab"), lookup(1, 900, "a")], "line 2: chunk_hashes has 1 hashes"),
        ([lookup(0, 600, "ab") | {"chunk_size": 0}], "line 1: chunk_size is 0"),
        ([{"text_input": "Why?", "output_length": 20}], "line 1: input_length .* record_dir"),
        ([{"timestamp": 0, "input_length": 600}], "line 1: hash_ids is missing in all lines"),
        ([turn("a", 2048, [1])], "line 1: hash_ids has 1 ids.* --block-tokens"),
        ([turn("a", 9, [1]), turn("b", 9, [1], timestamp=0)], "line 1: timestamp is missing"),
        ([turn("a", 9, [1], timestamp=0), turn("a", 9, [2], delay=-1)], "line 2: delay is -1"),
        (2 * [turn("a", 9_000_000, None)], "line 2: session_id 'a' grows beyond"),
    ],
)
def test_a_wrong_line_is_named(read, lines, message):
    with pytest.raises(TraceError, match=message):
        read(lines)


@pytest.mark.parametrize("start_s", [0, 1_800_000_000])
@pytest.mark.parametrize(("unit", "in_a_second"), [("s", 1), ("ms", 10**3), ("us", 10**6)])
def test_an_unlikely_unit_is_named_and_can_be_replaced(read, start_s, unit, in_a_second):
    lines = [turn(None, 9, [1], timestamp=(start_s + second) * in_a_second) for second in range(0, 7201, 30)]
    _, trace = read(lines)
    assert [f"--time-unit {unit} or" in warning for warning in trace.warnings] == [True] * (unit != "ms")
    requests, trace = read(lines, time_unit=TimeUnit(unit))
    assert (requests[-1].at_ms - requests[0].at_ms, trace.warnings) == (pytest.approx(7_200_000), [])

"""The prompts of `kvledger verify` follow from the engine's blocks, windows and limits."""

import pytest

from kvledger.cli.verify.prompts import ANSWER_TOKENS, Shape, lengths, make_prompt, with_other_prefix

GIB = 1 << 30


def shape(block=16, **changes):
    """Llama 3.1 8B on an H100, unless `changes` say otherwise."""
    values = {
        "hit_unit": block,
        "windows": [],
        "has_state": False,
        "has_draft": False,
        "replay_tokens": 0,
        "max_model_len": 131072,
        "step_tokens": 8192,
        "vocabulary": 128256,
        "block_bytes": block * (128 << 10),
    }
    return Shape(block=block, **values | changes)


def hits(engine, room=None):
    """vLLM hits whole blocks, and always computes the last token."""
    return [(length - 1) // engine.block * engine.block for length in lengths(engine, room).values()]


@pytest.mark.parametrize("block", [1, 16, 544, 4352])
@pytest.mark.parametrize("max_model_len", [4400, 8192, 262144])
def test_every_prompt_has_a_hit_and_leaves_room_for_its_answer(block, max_model_len):
    engine = shape(block, max_model_len=max_model_len)
    found = list(lengths(engine, None).values())
    assert min(hits(engine)) >= block
    assert max(found) + ANSWER_TOKENS <= max_model_len
    assert len(set(found)) == len(found)


def test_hits_end_in_different_states_and_one_takes_several_steps():
    found = hits(shape(4352, has_state=True))
    assert {4352, 3 * 4352} <= set(found)
    assert max(hits(shape())) > 8192


@pytest.mark.parametrize("windows", [[128], [1024], [512, 8192]])
def test_a_hit_begins_behind_each_window(windows):
    found = hits(shape(windows=windows, step_tokens=64))
    for window in windows:
        assert any(window + 16 <= hit <= window + 64 for hit in found)


def test_a_window_that_no_request_can_leave_needs_no_prompt():
    assert lengths(shape(windows=[262144]), None) == lengths(shape(), None)


def test_a_draft_model_that_drops_the_last_block_still_leaves_a_hit():
    assert min(hits(shape(544, has_draft=True))) == 2 * 544


def test_a_hit_is_longer_than_the_tokens_that_vllm_computes_again():
    assert min(hits(shape(replay_tokens=128))) > 128


def test_own_hits_within_a_block_cannot_be_longer_than_the_stores():
    engine = shape(544, hit_unit=16)
    assert [(length - 1) // 16 * 16 for length in lengths(engine, None).values()] == hits(engine)


def test_the_long_prompt_shrinks_to_the_room_in_the_store():
    engine = shape()
    long = lengths(engine, GIB // 4)["long"]
    assert 0.95 * GIB / 4 < long * (128 << 10) <= engine.bytes_of(long) <= GIB // 4


@pytest.mark.parametrize(("block", "has_draft"), [(4352, False), (2176, True)])
def test_an_engine_whose_requests_are_too_short_for_a_hit_gets_no_prompt(block, has_draft):
    assert lengths(shape(block, max_model_len=4096, has_draft=has_draft), None) == {}


def test_prompts_share_no_block_and_avoid_special_tokens():
    first, second = (make_prompt(99, shape(), seed) for seed in (0, 1))
    assert first[:16] != second[:16]
    assert len(first) == 99
    assert all(1000 < token < 128000 for token in first)


def test_another_prefix_replaces_only_the_hit():
    prompt = make_prompt(99, shape(), 0)
    other = with_other_prefix(prompt, 96, shape())
    assert [place for place in range(99) if other[place] == prompt[place]] == [96, 97, 98]

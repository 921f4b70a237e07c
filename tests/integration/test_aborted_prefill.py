"""A client gives up within a long prompt, and its retry on another engine hits what was computed. A block has 4 tokens."""

import pytest

from kvledger_conformance.engine.compat import STATE

PROMPT = list(range(100, 150))


def abort_and_retry(engines, *, window=8, chunk=8, **facts):
    """The abort follows the output of the third chunk. Returns the retry's hit."""
    model = {"windows": (None, window), "num_blocks": 100}
    first = engines(**model, **facts, max_num_batched_tokens=chunk, max_num_seqs=1)
    request = first.add("first", PROMPT)
    first.run(lambda: request.num_computed_tokens - request.num_in_flight_tokens >= 3 * chunk)
    first.abort("first")
    first.serve("overwrites the freed blocks", [7] * 60)
    first.assert_right()
    second = engines(**model, **facts)
    hit = second.serve("retry", PROMPT)
    second.assert_outputs()  # the engine also checks each byte on which it computes
    return hit


@pytest.mark.parametrize("facts", [{}, {"depth": 2}, {"ranks": 2}, {"transfer_mode": "direct"}], ids=str)
def test_a_retry_hits_the_window_of_the_last_finished_chunk(engines, facts):
    assert abort_and_retry(engines, **facts) == 24


def test_a_retry_hits_the_last_whole_block_of_a_chunk_that_ends_within_a_block(engines):
    assert abort_and_retry(engines, chunk=10) == 28


@pytest.mark.parametrize("facts", [{"chunk": 9}, {"window": STATE}], ids=["a freed window", "a state"])
def test_a_retry_hits_all_whole_blocks_that_were_computed(engines, request, facts):
    """vLLM has freed the first block of the window at token 24, or has not handed the state over."""
    hit = abort_and_retry(engines, **facts)
    request.applymarker(pytest.mark.xfail(strict=True, reason="a limit in docs/reference/models.md"))
    assert hit == 24

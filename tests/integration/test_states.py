"""Recurrent state beside attention, under vLLM's scheduler: whole blocks, and hits that end within one."""

import random

import pytest

from kvledger_conformance.engine.compat import STATE
from tests.support.releases import until

PROMPT = list(range(100, 123))
"""Five blocks, and three tokens: with a hash for each, a hit ends behind two of them."""


@pytest.fixture
def hybrid(engines):
    return lambda **facts: engines(windows=(None, STATE), **facts)


@pytest.mark.parametrize(("unit", "hit"), [(0, 20), (1, 22), (2, 22)], ids=["whole blocks", "any token", "every other"])
def test_a_hit_ends_where_a_state_has_been_kept(hybrid, unit, hit):
    """At the end of a block, or where a prompt has ended within one."""
    first, second = hybrid(unit=unit), hybrid(unit=unit)
    first.serve("a", PROMPT)
    assert second.serve("b", [*PROMPT, 7, 8, 9]) == hit
    second.assert_right()


@pytest.mark.parametrize(("depth", "later"), [(1, False), (1, True), (2, True)])
def test_the_end_of_a_prompt_outlives_a_request_that_is_aborted_there(hybrid, depth, later):
    """vLLM frees its blocks at once, and a job of the next step reads them. Just there: while no step is in flight."""
    first, second = hybrid(unit=1, depth=depth, num_blocks=12, enable_lookup=False), hybrid(unit=1)
    request = first.add("a", PROMPT)
    first.run(lambda: request.num_computed_tokens >= 22 + later)
    first.abort("a")
    for number in range(4):  # admitted at once, without a lookup: whoever gets the blocks
        first.add(str(number), [500 + number] * 13)
    first.assert_right()
    assert second.serve("b", [*PROMPT, 7, 8, 9]) == 22
    second.assert_outputs()


def test_what_core_has_itself_within_a_block_is_no_load_of_a_sibling(hybrid):
    """It counts as computed behind what core has asked about: the request's own end is stored all the same."""
    engine = hybrid(unit=1)
    for number, prompt in enumerate((PROMPT, [*PROMPT, 7, 8, 9])):
        engine.serve(str(number), prompt)
    assert engine.connector.snapshot()["declined"]["load_pending"] == 0
    assert not engine.connector.snapshot()["mute"]
    engine.assert_right()


def test_a_tail_is_found_before_later_blocks_of_attention(hybrid):
    first, second = hybrid(unit=1), hybrid(unit=1)
    longer = [*PROMPT, *range(200, 220)]
    first.serve("a", PROMPT)
    first.serve("b", longer)
    assert second.serve("edit", [*longer[:33], 7]) == 22
    second.assert_outputs()


def test_a_tail_that_the_store_has_lost_is_saved_when_it_is_computed_again(hybrid):
    first, second = hybrid(unit=1), hybrid(unit=1)
    first.serve("a", PROMPT)
    first.forget_objects()
    assert first.scheduler.reset_prefix_cache()
    first.serve("again", PROMPT)
    assert second.serve("b", [*PROMPT, 7]) == 22


@pytest.mark.parametrize(("unit", "hit"), [(0, 20), (1, 22)])
def test_a_state_that_only_vllm_has_is_saved_when_a_request_hits_it(hybrid, unit, hit):
    first, second = hybrid(unit=unit), hybrid(unit=unit)
    first.serve_with("unsaved", PROMPT[: hit + 1], options={"store": False}, answer=1)
    first.serve("again", PROMPT)
    assert second.serve("b", [*PROMPT, 7]) == hit
    second.assert_right()


def test_a_tail_is_saved_before_ranks_that_are_copies_have_filled_a_block(hybrid):
    first, second = (hybrid(unit=1, ranks=2, heads=1) for _ in range(2))
    first.serve("a", PROMPT[:3], 1)
    assert second.serve("b", PROMPT) == 2
    second.assert_outputs()


@until(33)
def test_tails_with_a_draft_whose_next_token_vllm_does_not_hash(engines):
    first, second = (engines(windows=(STATE, None), unit=1, draft=True) for _ in range(2))
    longer = [*PROMPT, *range(200, 208)]
    first.serve("a", PROMPT, 1)
    first.serve("b", longer, 1)
    assert second.serve("c", [*longer, 7]) > 28
    second.assert_outputs()


@pytest.mark.parametrize("windows", [(8, 8), (None, STATE)], ids=["window", "state"])
def test_a_load_that_fails_in_part_is_taken_back_whole(engines, windows):
    """The blocks before the failure lack their own window or state."""
    first, second = (engines(windows=windows) for _ in range(2))
    first.serve("a", PROMPT)
    last = max(first.stored_keys(), key=lambda key: len(first.names[first.hash_in(key)]))
    second.before_load = lambda: first.clients["rank0"].remove([last])
    second.serve("b", PROMPT, 1)
    assert (second.loaded["b"], second.computed["b"]) == (20, len(PROMPT))
    second.assert_outputs()


@pytest.mark.parametrize("facts", [{}, {"ranks": 2}, {"transfer_mode": "direct"}], ids=["one", "two ranks", "direct"])
def test_prompts_that_go_on_from_each_other_under_preemption(hybrid, facts):
    """Talks whose turns go on anywhere in what was said before, on two engines that preempt them."""
    choose = random.Random(1)
    engines = [hybrid(unit=1, **facts) for _ in range(2)]
    said = [PROMPT[:9]]
    for turn in range(30):
        engine = choose.choice(engines)
        before = choose.choice(said[-4:])
        kept = choose.choice([len(before), len(before), choose.randrange(len(before))])
        prompt = [*before[:kept], *(choose.randrange(100, 103) for _ in range(choose.randint(2, 6)))]
        engine.add(str(turn), prompt, max_tokens=choose.randint(1, 8))
        said.append(prompt if len(prompt) < 40 else PROMPT[:9])
        for other in engines:
            other.note_prefixes()
        if choose.random() < 0.3:
            engine.abort(str(choose.randrange(turn + 1)))
        engine.starve = choose.choice([0, 0, 3])  # no block is free for running requests
        for _ in range(choose.randrange(20)):
            engine.step()
    for engine in engines:
        engine.run_to_idle()
        engine.names |= {name: tokens for other in engines for name, tokens in other.names.items()}
    for engine in engines:
        engine.assert_right()
    assert any(tokens % 4 for engine in engines for tokens in engine.loaded.values())
    assert any(request.num_preemptions for engine in engines for _, request in engine.all_requests())

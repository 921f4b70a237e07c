"""Recurrent state beside attention, under vLLM's scheduler: whole blocks, and hits that end within one."""

import random

import pytest

from kvledger.cache.groups import GroupPlan
from kvledger.scheduler.lookup.request_lookups import PendingLookup
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.suite.properties import Violation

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


def state_of_the_table(plan, tables, handed):
    """`end-state-of-the-table`."""
    found = RIGHT_TAIL(plan, tables, handed)
    return found and (found[0], [table[found[0] // 4] for table in tables])


def hit_as_a_block(asked, plan):
    """`end-hit-as-a-block`."""
    return plan.end(plan.begun(RIGHT_TOKENS(asked, plan)))


RIGHT_TAIL, RIGHT_TOKENS = GroupPlan.tail, PendingLookup.tokens
WRONG = [(GroupPlan, "tail", state_of_the_table), (PendingLookup, "tokens", hit_as_a_block)]


@pytest.mark.parametrize("wrong", WRONG, ids=lambda wrong: wrong[2].__name__)
def test_wrong_versions_of_the_model_are_found(hybrid, monkeypatch, wrong):
    """See `spec/mutants/registry.toml`."""
    monkeypatch.setattr(*wrong)
    first, second = hybrid(unit=1), hybrid(unit=1)
    first.serve("a", PROMPT)
    second.add("b", [*PROMPT, 7, 8, 9])
    with pytest.raises(Violation, match="computes on wrong KV"):
        second.run_to_idle()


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

"""A fleet with a large store hits what one engine with a large cache would hit. `docs/reference/models.md` has the exceptions."""

import itertools

import pytest
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from kvledger_conformance.engine.compat import STATE

FAMILIES = {
    "attention": {},
    "window": {"windows": (None, 6)},
    "window only": {"windows": (6, 6)},
    "state": {"windows": (None, STATE)},
    "state, hits within a block": {"windows": (None, STATE), "unit": 1},
}
TOKENS = itertools.count(1000)

TURNS = st.tuples(st.integers(0, 5), st.integers(0, 24), st.integers(0, 13), st.booleans())
"""Which earlier prompt a request continues, how many tokens it drops and adds, and whether its engine has forgotten all."""
DOCUMENT = [(0, 0, 13, True), (1, 0, 13, True), *[(2, 6, 7, True)] * 4]


def prompts_of(turns):
    prompts = [[next(TOKENS), next(TOKENS)]]
    for earlier, dropped, added, _ in turns:
        begin = prompts[earlier % len(prompts)]
        prompts.append([*begin[: max(2, len(begin) - dropped)], *itertools.islice(TOKENS, added)][:60])
    return prompts[1:]


def computed(engine, prompt):
    engine.requests.clear()
    name = str(next(TOKENS))
    engine.serve(name, prompt, max_tokens=1)
    engine.assert_outputs()
    return engine.computed.pop(name)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_request_computes_no_more_than_on_one_engine(engines, family):
    shape = {"num_blocks": 400, "lookup_wait_s": 2.0, **FAMILIES[family]}
    alone, fleet = engines(**shape, role="kv_consumer", enable_lookup=False), engines(**shape)

    @seed(38)
    @settings(max_examples=25, deadline=None, database=None)
    @given(st.lists(TURNS, min_size=3, max_size=7))
    @example(DOCUMENT)
    def check(turns):
        assert alone.scheduler.reset_prefix_cache()
        for prompt, (*_, forgets) in zip(prompts_of(turns), turns, strict=True):
            if forgets:
                assert fleet.scheduler.reset_prefix_cache()
            assert computed(fleet, prompt) <= computed(alone, prompt)

    check()

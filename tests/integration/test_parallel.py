"""Context and pipeline parallelism behind vLLM's own scheduler.

For decoding, ranks with the same heads divide the tokens of each block. For prefills, ranks divide the prompt and hold the same
KV of it, unless the other kind divides that. Each stage of a pipeline has its layers, and as many steps are in flight as stages.
"""

import pytest

PROMPTS = [[*range(start, start + 20)] for start in (100, 200, 300)]
CONTEXTS = [(2, 2, 1, 2), (4, 2, 1, 4), (4, 4, 1, 4), (2, 1, 2, 1), (4, 1, 2, 2), (2, 2, 2, 2), (4, 2, 2, 4)]
TWO_STAGES = {"stages": 2, "depth": 2}
LAYOUTS = [
    *(
        ({"ranks": ranks, "context_ranks": context, "prefill_ranks": prefill, "transfer_mode": mode}, objects)
        for ranks, context, prefill, objects in CONTEXTS
        for mode in ("staged", "direct")
    ),
    ({"ranks": 2, **TWO_STAGES}, 2),
    ({"ranks": 4, "heads": 4, **TWO_STAGES}, 4),
    ({"ranks": 3, "heads": 2, "stages": 3, "depth": 3}, 3),  # the last stage has no layers
]


@pytest.mark.parametrize(("facts", "objects"), LAYOUTS)
def test_what_all_ranks_have_stored_is_hit_by_the_next_engine(engines, facts, objects):
    """All ranks together store `objects` for each block."""
    cold, warm = engines(**facts), engines(**facts)
    for engine, hits in ((cold, 0), (warm, 3 * 16)):
        for number, prompt in enumerate(PROMPTS):
            engine.add(f"r{number}", prompt)
        assert engine.run_to_idle() == hits
        engine.assert_right()
    assert len(cold.stored_keys()) == objects * 3 * 5


@pytest.mark.parametrize(
    ("first", "changed", "hit"),
    [
        pytest.param({"ranks": 2, "context_ranks": 2}, {"context_ranks": 1}, 0, id="tokens"),
        pytest.param({"ranks": 2, "heads": 2}, {"ranks": 4, "prefill_ranks": 2}, 16, id="prompts"),
        pytest.param({"ranks": 2, "heads": 4, **TWO_STAGES}, {"ranks": 4}, 16, id="stages"),
    ],
)
def test_engines_that_divide_their_work_in_another_way_share_only_equal_bytes(engines, first, changed, hit):
    for facts, tokens in ((first, 0), (first | changed, hit)):
        engine = engines(**facts)
        assert engine.serve("a", PROMPTS[0]) == tokens
        engine.assert_right()


@pytest.mark.parametrize("stages", [1, 2])
def test_a_block_that_one_rank_has_lost_is_no_hit(engines, stages):
    cold = engines(ranks=2, stages=stages, depth=stages)
    cold.serve("a", PROMPTS[0])
    third = cold.requests["a"].block_hashes[2]
    (key,) = (k for k in cold.stored_keys() if cold.hash_in(k) == third and "@r1" in k)
    assert cold.clients["rank0"].remove([key]) == [0]
    warm = engines(ranks=2, stages=stages, depth=stages)
    assert warm.serve("a", PROMPTS[0]) == 8
    warm.assert_right()

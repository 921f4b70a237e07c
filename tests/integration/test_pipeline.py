"""Pipeline parallelism behind vLLM's own scheduler: each stage has its layers, and as many steps are in flight as stages."""

import pytest

PROMPTS = [[*range(start, start + 20)] for start in (100, 200, 300)]


@pytest.mark.parametrize(("ranks", "stages", "heads"), [(2, 2, 0), (4, 2, 4), (3, 3, 2)])
def test_what_all_stages_have_stored_is_hit_by_the_next_engine(engines, ranks, stages, heads):
    """Of three stages, the last has no layers."""
    cold, warm = (engines(ranks=ranks, stages=stages, depth=stages, heads=heads) for _ in range(2))
    for engine, hits in ((cold, 0), (warm, 3 * 16)):
        for number, prompt in enumerate(PROMPTS):
            engine.add(f"r{number}", prompt)
        engine.run_to_idle()
        assert engine.connector.snapshot()["hit_tokens"] == hits
        engine.assert_right()
    assert len(cold.stored_keys()) == ranks * 3 * 5


def test_stages_may_have_another_number_of_ranks(engines):
    """Their layers are the same ones."""
    cold = engines(ranks=2, stages=2, depth=2, heads=4)
    cold.add("a", PROMPTS[0])
    cold.run_to_idle()
    warm = engines(ranks=4, stages=2, depth=2, heads=4)
    warm.add("a", PROMPTS[0])
    warm.run_to_idle()
    assert warm.connector.snapshot()["hit_tokens"] == 16
    warm.assert_right()


@pytest.mark.parametrize("stages", [1, 2])
def test_a_block_that_one_rank_has_lost_is_no_hit(engines, stages):
    cold = engines(ranks=2, stages=stages, depth=stages)
    cold.add("a", PROMPTS[0])
    cold.run_to_idle()
    third = cold.requests["a"].block_hashes[2].hex()
    (key,) = (k for k in cold.stored_keys() if k.endswith(third) and "@r1" in k)
    assert cold.clients["rank0"].remove([key]) == [0]
    warm = engines(ranks=2, stages=stages, depth=stages)
    warm.add("a", PROMPTS[0])
    warm.run_to_idle()
    assert warm.connector.snapshot()["hit_tokens"] == 8
    warm.assert_right()

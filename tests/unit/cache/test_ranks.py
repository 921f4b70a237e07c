"""Ranks: their numbers."""

from vllm.config import ParallelConfig

from kvledger.cache.ranks import rank_number


def test_ranks_that_hold_the_same_follow_each_other():
    parallel = ParallelConfig(tensor_parallel_size=2, prefill_context_parallel_size=3, pipeline_parallel_size=2)
    places = [(s, t, p) for s in range(2) for t in range(2) for p in range(3)]
    assert [rank_number(parallel, stage=s, tensor_rank=t, prefill_rank=p) for s, t, p in places] == list(range(12))

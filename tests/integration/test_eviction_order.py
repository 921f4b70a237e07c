"""A save does not change what vLLM's own cache evicts first."""

import pytest

from tests.support.ranks import hold

BLOCK, BLOCKS = 4, 12


def preempt(engine, request):
    engine.scheduler.running.remove(request)
    engine.scheduler._preempt_request(request, 0.0)


@pytest.mark.parametrize(
    "end", [lambda engine, request: engine.abort(request.request_id), preempt], ids=["ends", "preempted"]
)
def test_a_request_that_leaves_before_its_saves_has_its_last_blocks_evicted_first(engines, end):
    engine = engines(num_blocks=65, max_model_len=128, max_num_batched_tokens=16, transfer_mode="direct")
    engine.add("a", [*range(100, 100 + BLOCK * BLOCKS), 1], max_tokens=32)
    request = engine.requests["a"]
    held = hold(engine.clients["rank0"], "exists")
    engine.run(lambda: request.num_output_tokens)
    table = engine.scheduler.kv_cache_manager.get_block_ids("a")[0][:BLOCKS]
    end(engine, request)
    engine.abort("a")
    held.open()
    engine.run_to_idle()
    free = engine.scheduler.kv_cache_manager.block_pool.free_block_queue.get_all_free_blocks()
    assert [block.block_id for block in free][-BLOCKS:] == table[::-1]

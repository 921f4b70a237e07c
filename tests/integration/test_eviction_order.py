"""A save does not change what vLLM's own cache evicts first."""

import pytest

from tests.support.limits import HANG_S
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


@pytest.mark.parametrize(("stored", "max_tokens", "waits"), [(9, 1, True), (0, 37, False)], ids=["beginning", "answer"])
def test_a_request_waits_only_for_the_free_blocks_before_a_pin(engines, stored, max_tokens, waits):
    """Of 15 blocks, a save pins 3. The next request needs 7, so it would evict some of the 9 that are cached and free."""
    patient = {"hit_wait_s": HANG_S, "silence_timeout_s": HANG_S}
    engine = engines(num_blocks=16, max_model_len=52, max_pinned_blocks=9, transfer_mode="direct", **patient)
    prompt = range(100, 100 + BLOCK * (stored + 3))
    engine.serve("earlier", [*prompt[: BLOCK * stored], 1], max_tokens=1)
    held = hold(engine.clients["rank0"], "exists")
    ended = engine.add("ended", [*prompt, 1], max_tokens=max_tokens)
    engine.run(ended.is_finished)
    later = engine.add("later", list(range(200, 200 + BLOCK * 7)), max_tokens=1)
    for _ in range(10):
        engine.step()
    has_waited = not later.is_finished()
    held.open()
    engine.run(later.is_finished)
    assert has_waited == waits

"""A save does not change what vLLM's own cache evicts first."""

from unittest import mock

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


def test_a_request_that_ends_before_its_only_save_has_its_last_blocks_evicted_first(engines):
    engine = engines(transfer_mode="direct")
    prompt = list(range(100, 100 + BLOCK * 6))
    engine.serve("earlier", [*prompt[: BLOCK * 4], 1], max_tokens=1)
    held = hold(engine.clients["rank0"], "put")
    request = engine.add("ended", [*prompt, 1], max_tokens=1)
    engine.run(request.is_finished)
    held.open()
    engine.run_to_idle()
    table = [engine.pool.get_cached_block(name, [0])[0] for name in request.block_hashes]
    assert engine.pool.free_block_queue.get_all_free_blocks()[-6:] == table[::-1]


@pytest.mark.parametrize("shared_blocks", [0, 9], ids=["another prompt", "the same document"])
def test_no_request_waits_for_the_pins_of_an_ended_request(engines, shared_blocks):
    """Of 15 blocks, a save pins 3, and the 9 blocks before them are free. The next request needs some of these."""
    patient = {"hit_wait_s": HANG_S, "silence_timeout_s": HANG_S}
    engine = engines(num_blocks=16, max_model_len=52, max_pinned_blocks=9, transfer_mode="direct", **patient)
    prompt = list(range(100, 100 + BLOCK * BLOCKS))
    engine.serve("earlier", [*prompt[: BLOCK * 9], 1], max_tokens=1)
    held = hold(engine.clients["rank0"], "exists")
    engine.run(engine.add("ended", [*prompt, 1], max_tokens=1).is_finished)
    own_tokens = range(200, 200 + BLOCK * (10 - shared_blocks))
    later = engine.add("later", [*prompt[: BLOCK * shared_blocks], *own_tokens], max_tokens=1)
    try:
        engine.run(later.is_finished, timeout_s=HANG_S / 2)
    finally:
        held.open()
    engine.assert_right()


def test_the_blocks_of_an_ended_request_are_queued_again_only_once(engines):
    """The first save has ended. Each of the two later saves releases its pins in a step of its own."""
    engine = engines(num_blocks=65, max_model_len=128, max_num_batched_tokens=16, transfer_mode="direct")
    prompt = list(range(100, 100 + BLOCK * BLOCKS))
    engine.serve("earlier", [*prompt[: BLOCK * 4], 1], max_tokens=1)
    first, second = (hold(engine.clients["rank0"], "put", call=call) for call in (2, 3))
    engine.run(engine.add("ended", [*prompt, 1], max_tokens=1).is_finished)
    blocks = engine.connector.scheduler_side.blocks
    with mock.patch.object(blocks, "free_again", wraps=blocks.free_again) as free_again:
        first.open()
        engine.run(lambda: engine.connector.snapshot()["blocks_pinned"] == 4)
        second.open()
        engine.run_to_idle()
    assert [len(call.args[0]) for call in free_again.call_args_list] == [BLOCKS]

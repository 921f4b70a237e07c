"""What `write_policy: write_back` saves, and when. `test_write_back_safety.py` checks the bytes under hazards."""

import logging
import random

import pytest

from bench.engine import BenchEngine
from bench.harness import RAW
from kvledger.keys import parse_key
from kvledger_conformance.engine.compat import STATE
from tests.support.limits import HANG_S
from tests.support.live import PROMPT
from tests.support.ranks import hold

pytestmark = pytest.mark.vllm_interface

BLOCK = 4


@pytest.fixture
def start(engines):
    return lambda **facts: engines(**{"write_policy": "write_back", "num_blocks": 65} | facts)


def stored(engine, request_id):
    """The numbers of the request's blocks that the store has."""
    names = {parse_key(key).block_hash for key in engine.plain_keys()}
    return [number for number, name in enumerate(engine.requests[request_id].block_hashes) if name in names]


def serve_others(engine, count, first=0):
    for number in range(first, first + count):
        engine.serve(f"other {number}", [number, *PROMPT], max_tokens=1)


def eviction_order(scheduler):
    return [block.block_hash for block in scheduler.kv_cache_manager.block_pool.free_block_queue.get_all_free_blocks()]


@pytest.mark.parametrize("facts", [{}, {"ranks": 2, "depth": 2}, {"transfer_mode": "direct"}], ids=str)
def test_a_prompt_is_saved_only_shortly_before_its_eviction_and_then_hits(start, facts):
    engine = start(**facts)
    engine.serve("first", [*PROMPT, 1])
    serve_others(engine, 5)
    assert engine.stored_keys() == []
    serve_others(engine, 10, first=5)
    assert engine.serve("again", [*PROMPT, 1]) == len(PROMPT)
    engine.assert_right()


def test_a_loaded_prompt_that_the_store_has_lost_is_saved_again(start):
    engine = start()
    engine.serve("first", [*PROMPT, 1])
    serve_others(engine, 15)
    assert engine.serve("loads", [*PROMPT, 1]) == len(PROMPT)
    engine.forget_objects()
    serve_others(engine, 15, first=15)
    assert stored(engine, "first") == list(range(5))


@pytest.mark.parametrize("depth", [1, 2])
def test_an_answer_is_written_back_with_save_decode_cache(start, depth):
    engine = start(save_decode_cache=True, depth=depth)
    engine.serve("first", PROMPT, max_tokens=4 * BLOCK + 1)
    assert stored(engine, "first") in ([], [8])  # vLLM may hash the last block only after the request's end
    serve_others(engine, 15)
    assert stored(engine, "first") == list(range(9))
    engine.assert_right()


def test_the_evictions_of_a_long_answer_are_written_back_too(start):
    engine = start(max_model_len=200)
    engine.serve("first", [*PROMPT, 1], max_tokens=1)
    serve_others(engine, 7)
    assert engine.stored_keys() == []
    engine.add("talks", [1], max_tokens=35 * BLOCK)
    while engine.busy:
        engine.step()
        assert engine.ranks[0].connector.rank_side.wait_idle(HANG_S)
    assert stored(engine, "first") == list(range(5))


@pytest.mark.parametrize("seed", range(3))
def test_vllm_evicts_in_the_same_order_as_without_a_connector(start, seed):
    engine, chance = start(), random.Random(seed)
    plain = BenchEngine(RAW, engine.shape)
    plain.hasher = engine.hasher
    for number in range(80):
        prompt = [chance.randrange(20), *PROMPT[: BLOCK * chance.randint(1, 5)]]
        engine.serve(str(number), prompt, max_tokens=1)
        plain.add(prompt, 1)
        plain.run()
        assert eviction_order(engine.scheduler) == eviction_order(plain.scheduler)
    assert engine.connector.snapshot()["hit_tokens"] > 0


def test_a_request_gets_the_blocks_of_saves_that_wait_for_a_hung_store(start):
    engine = start(
        max_model_len=256,
        max_num_batched_tokens=256,
        transfer_mode="direct",
        max_pinned_blocks=32,
        silence_timeout_s=HANG_S,
        stall_timeout_s=HANG_S,
    )
    held = hold(engine.clients["rank0"], "exists")
    for number in range(12):
        engine.run(engine.add(str(number), [number, *PROMPT], max_tokens=1).is_finished)
    assert engine.connector.snapshot()["blocks_pinned"] > 2
    large = engine.add("large", [99] * (62 * BLOCK), max_tokens=1)  # one running job keeps its two blocks
    engine.run(large.is_finished)
    assert large.num_preemptions == 0
    held.open()
    engine.assert_right()


def test_running_requests_that_fill_the_cache_are_saved_at_once(start):
    engine = start(max_model_len=256)
    engine.add("first", PROMPT, max_tokens=12)
    engine.step()
    engine.serve("fills", [99] * (54 * BLOCK))
    assert stored(engine, "first") == list(range(5))
    engine.assert_right()


@pytest.mark.parametrize(
    "parameters", [{"do_remote_decode": True}, {"kvledger": {"keep": True}}, {"kvledger": {"keep": "10m"}}], ids=str
)
def test_a_request_on_whose_save_somebody_depends_is_written_through(start, parameters):
    engine = start()
    engine.serve("deferred", PROMPT)
    request = BenchEngine(RAW, engine.shape).request(PROMPT, 1)
    request.kv_transfer_params = parameters
    engine.submit(request)
    engine.run_to_idle()
    assert stored(engine, request.request_id) == list(range(5))


@pytest.mark.parametrize(("options", "blocks"), [({"store": False}, []), ({"max_store_tokens": 9}, [0, 1])])
def test_a_request_s_options_outlive_the_request(start, options, blocks):
    engine = start()
    engine.serve_with("first", PROMPT, options=options)
    serve_others(engine, 15)
    assert stored(engine, "first") == blocks


@pytest.mark.parametrize(
    "facts", [{"role": "kv_producer"}, {"windows": (None, STATE)}, {"windows": (None, 8)}, {}], ids=str
)
def test_an_engine_that_cannot_save_later_says_so_and_writes_through(start, caplog, request, facts):
    if not facts:
        request.getfixturevalue("without_prefix_cache")
    with caplog.at_level(logging.WARNING):
        engine = start(**facts)
    engine.serve("first", [*PROMPT, 1])
    assert stored(engine, "first") == list(range(5))
    assert caplog.text.count("write_policy = 'write_back' has no effect") == 1


def test_a_save_gives_its_blocks_back_if_a_hung_store_keeps_the_staging_memory(start):
    patient = dict.fromkeys(("silence_timeout_s", "stall_timeout_s", "transfer_timeout_s"), 4 * HANG_S)
    engine = start(staging_bytes=1024, max_batch_bytes=256, **patient)
    held = hold(engine.clients["rank0"], "exists")
    for number in range(14):
        engine.run(engine.add(str(number), [number, *PROMPT], max_tokens=1).is_finished)
        engine.run(lambda: engine.connector.snapshot()["blocks_pinned"] == 0)
    assert engine.connector.snapshot()["store_jobs"]["unavailable"] > 0
    held.open()
    engine.assert_right()

"""The hazards of the model `WriteBack`, on vLLM's real scheduler and a real store. tests/formal/twins/write_back.toml
has the twins.

The cache has 32 blocks. A document fills one half, and a request for the other half pushes the document's end into the margin.
"""

import contextlib
from functools import partial
from unittest import mock

import pytest
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from harness.faults import Fault, Gate
from kvledger.vllm_glue.free_queue import FreeQueue
from tests.integration.test_confirmed import fail_a_step
from tests.integration.test_new_weights import Replica
from tests.support.calls import with_calls

DOCUMENT = list(range(100, 161))


@pytest.fixture
def make(engines):
    return partial(engines, write_policy="write_back", max_num_batched_tokens=128, max_pinned_blocks=16)


def add_other(engine, tokens=61, answer=1, prompt=None):
    """A request that saves nothing, so that each stored object belongs to the document."""
    number = len(engine.requests)
    extra = {"kv_transfer_params": {"kvledger": {"store": False, "load": False}}}
    params = SamplingParams(temperature=0, max_tokens=answer, ignore_eos=True, extra_args=extra)
    request = Request(f"other {number}", prompt or [200 + number] * tokens, params, None, block_hasher=engine.hasher)
    engine.submit(request)
    return request


def turn_over(engine):
    """Small requests evict the whole cache, slowly enough for write-back."""
    for _ in range(32):
        add_other(engine, 5)
        engine.run_to_idle()


def defer_document(engine):
    engine.serve("document", DOCUMENT, 1)
    assert engine.stored_keys() == []
    return engine


@contextlib.contextmanager
def held_write_back(engine, **other):
    """The last rank is about to read the document's end. Only a direct save keeps its pins during a put."""
    gate = Gate()
    engine.clients[f"rank{len(engine.ranks) - 1}"].add(Fault(operation="put", gate=gate))
    try:
        add_other(engine, **other)
        engine.run(gate.reached.is_set)
        yield
    finally:
        gate.open()


def free_queue(engine):
    return engine.pool.free_block_queue.get_all_free_blocks()


def eviction_order(engine):
    return [block.block_hash for block in free_queue(engine)]


# -- pins ------------------------------------------------------------------


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_block_is_not_reused_while_a_rank_writes_it_back(make, ranks):
    """The requests need more blocks than are free, so the jobs are cancelled, too."""
    engine = defer_document(make(ranks=ranks, transfer_mode="direct"))
    with held_write_back(engine):
        engine.run(lambda: all(rank.connector.rank_side.wait_idle(0.0) for rank in engine.ranks[:-1]))
        requests = [add_other(engine) for _ in range(4)]
        engine.run(lambda: all(request.is_finished() for request in requests))
    engine.run_to_idle()
    assert engine.poisoned() == [], "wrong KV"
    assert engine.stored_keys()
    engine.assert_right()


def test_a_block_that_was_hit_during_its_write_back_stays_with_the_request(make):
    engine = defer_document(make(transfer_mode="direct"))
    with held_write_back(engine):
        request = add_other(engine, prompt=DOCUMENT, answer=3)
        engine.run(lambda: request.num_computed_tokens > 0)
    assert engine.computed[request.request_id] == 1
    with mock.patch.object(engine.scheduler, "max_num_scheduled_tokens", 0):  # the request outlasts the jobs
        engine.run(lambda: not engine.connector.snapshot()["open_jobs"])
    in_use = engine.tables()[request.request_id]
    assert {block.block_id for block in free_queue(engine)}.isdisjoint(in_use), "a block in use is free"
    engine.assert_right()


# -- the order of eviction -------------------------------------------------


@pytest.mark.parametrize("ranks", [1, 2])
def test_vllm_evicts_in_the_same_order_as_without_saves(make, engines, ranks):
    engine, control = defer_document(make(ranks=ranks)), engines()
    add_other(control, prompt=DOCUMENT)
    control.run_to_idle()
    for _ in range(32):
        for each in (engine, control):
            add_other(each, 5)
            each.run_to_idle()
        engine.assert_idle()
        assert eviction_order(engine) == eviction_order(control), "wrong order"
    assert len(engine.stored_keys()) == 15 * ranks
    engine.assert_right()


def test_a_block_that_was_hit_during_its_write_back_is_evicted_last(make):
    engine = defer_document(make(transfer_mode="direct"))
    document = eviction_order(engine)[-15:]
    with held_write_back(engine):
        engine.run(add_other(engine, prompt=DOCUMENT).is_finished)
    engine.assert_right()
    assert eviction_order(engine)[-15:] == document, "wrong order"


def test_empty_blocks_stay_ahead_of_a_margin_that_is_all_pinned(engines):
    """The test takes the steps of TLC's counterexample itself, because they depend on the margin's size."""
    engine = engines()
    engine.serve("document", DOCUMENT, 1)
    before = eviction_order(engine)
    queue = FreeQueue(lambda _: None)
    pool = queue.pool = engine.pool
    empty = pool.get_new_blocks(before.count(None))
    (lent,) = queue.advance(1)
    pool.touch([pool.blocks[lent]])
    pool.free_blocks(empty)
    queue.advance(1)
    pool.free_blocks([pool.blocks[lent]])
    queue.put_back([lent])
    assert eviction_order(engine) == before, "wrong order"


# -- notes -----------------------------------------------------------------


def test_a_reused_block_is_not_saved_under_its_old_name(make):
    engine = defer_document(make())
    add_other(engine)
    add_other(engine)  # one step takes the whole cache, before any save
    engine.run_to_idle()
    turn_over(engine)
    assert engine.poisoned() == [], "wrong KV"
    assert engine.stored_keys() == []


def test_a_block_that_has_lost_its_hash_is_not_saved(make):
    engine = defer_document(make())
    engine.pool.evict_blocks({block.block_id for block in free_queue(engine)[-15:-5]})
    turn_over(engine)
    assert set(map(engine.hash_in, engine.stored_keys())) == set(engine.requests["document"].block_hashes[:5])


def test_the_blocks_of_a_failed_step_are_not_written_back(make):
    """kvledger hears of the failure only with the output of the step that carries the jobs."""
    engine = make()
    engine.add("document", DOCUMENT, 1)
    fail_a_step(engine)
    engine.abort("document")
    add_other(engine)
    engine.step()
    assert engine.connector.snapshot()["blocks_pinned"]
    turn_over(engine)
    assert engine.poisoned() == [], "wrong KV"
    engine.assert_right()


def test_nothing_is_written_back_after_a_sleep_without_a_reset(make):
    engine = defer_document(with_calls(make(depth=2)))
    engine.core.collective_rpc("sleep", args=(1,))
    engine.core.collective_rpc("wake_up")
    turn_over(engine)
    assert engine.poisoned() == [], "wrong KV"


def train(replica, change):
    for worker in replica.workers:
        if change == "weights":
            worker.swap_two_rows()
        elif change == "adapter":
            worker.put_adapter(1, 2)
    replica.follow_tensors()


@pytest.mark.parametrize(("change", "saved"), [("nothing", 5), ("weights", 0), ("adapter", 0)])
def test_only_blocks_of_the_current_weights_and_adapter_are_written_back(make, change, saved):
    """A trainer writes without a call to the ranks, and vLLM refuses its reset. So the old blocks keep their hashes."""
    known = {}
    writer, reader = (Replica(make(depth=2), known, packed=False, prepare=None) for _ in range(2))
    prompt, lora = DOCUMENT[:21], LoRARequest("trained", 1, "no such path")
    for replica in (writer, reader):
        replica.allow_old_kv()
        replica.call("put_adapter", 1, 1)
        replica.serve([1], lora_request=lora)
    writer.serve(prompt, lora_request=lora)
    running = add_other(writer.engine, 1, answer=6)
    writer.engine.run(lambda: running.num_computed_tokens > 0)
    writer.engine.catch_up()
    train(writer, change)
    assert not writer.core.reset_prefix_cache()
    turn_over(writer.engine)
    writer.engine.assert_idle()

    train(reader, change)
    assert reader.core.reset_prefix_cache()
    assert reader.serve(prompt, lora_request=lora) == 4 * saved  # this also checks the answer
    assert len(writer.engine.stored_keys()) == saved

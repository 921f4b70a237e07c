"""A prompt that is larger than the store hits about as much as the store holds. The store is real, and evicts."""

import os
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from unittest import mock

import pytest
import torch

from bench.engine import BenchEngine, TimedConnector, kv_memory
from bench.harness import KVLEDGER
from bench.prompts import prompt_of
from kvledger.local_store.attachment import resize_local_store
from kvledger.observe import metrics
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.loading import load_settings
from kvledger.worker.memory.packing import has_fast_path
from kvledger_conformance.engine.compat import Shape
from tests.support.processes import wait_until

pytestmark = pytest.mark.mooncake_interface

STORE_BYTES, BLOCK_BYTES, BLOCK = 16 << 20, 32 << 10, 16
STORE_TOKENS = STORE_BYTES // BLOCK_BYTES * BLOCK
"""So many tokens have as many bytes as the store's memory."""
SHAPE = Shape(num_blocks=2048, block_size=BLOCK, cell_floats=128, max_model_len=16_384, max_num_batched_tokens=1024)
DOCUMENT = prompt_of(1, STORE_TOKENS * 5 // 4 + 1)
SKIPPED = metrics.DECLINED.series("larger_than_store")


@pytest.fixture
def start(start_store, monkeypatch):
    monkeypatch.setenv("VLLM_ALLOW_LONG_MAX_MODEL_LEN", "1")
    start_store(global_segment_size=STORE_BYTES)
    with ExitStack() as stack:

        def start(shape=SHAPE, **settings):
            engine = stack.enter_context(closing(BenchEngine(KVLEDGER, shape, **settings)))
            stack.enter_context(engine.as_rank())
            return engine

        yield start


def zeros_of_one_head(shape):
    """Nothing is computed, and ranks that are copies pass their comparison only with zeros then."""
    return kv_memory(replace(shape, heads=1)).zero_()


def serve(engine, prompt):
    """Returns the tokens that have hit in the store."""
    request = engine.add(prompt)
    engine.run()
    engine.await_files()
    engine.forget()
    return engine.hit_tokens[request.request_id]


def skipped_blocks(engine, prompt):
    meter = engine.connector.scheduler_side.meter
    with mock.patch.object(meter, "add", wraps=meter.add) as add:
        serve(engine, prompt)
    calls = [call.args for call in add.call_args_list]
    return sum(amount for metric, amount, *labels in calls if metric.series(*labels) == SKIPPED)


@pytest.mark.parametrize("older_tokens", [1, STORE_TOKENS * 3 // 4], ids=["empty store", "full store"])
def test_a_prompt_that_is_larger_than_the_store_hits_about_as_much_as_fits(start, older_tokens):
    engine = start()
    serve(engine, prompt_of(2, older_tokens))
    time.sleep(1.1)  # Mooncake 0.3.15 may evict objects of about the same age in any order
    hits = [serve(engine, DOCUMENT) for _ in range(3)]
    assert min(hits[1:]) >= 0.83 * STORE_TOKENS


def test_an_empty_subclass_of_the_scheduler_side_hits_as_its_base_class_does(start, monkeypatch):
    class Empty(SchedulerSide):
        pass

    monkeypatch.setattr(TimedConnector, "parts", replace(TimedConnector.parts, scheduler_side=Empty))
    engine = start()
    assert type(engine.connector.scheduler_side) is Empty
    serve(engine, DOCUMENT)
    assert serve(engine, DOCUMENT) >= 0.83 * STORE_TOKENS


@pytest.mark.parametrize(("heads", "objects"), [(2, 2), (1, 1)], ids=["shards", "copies"])
def test_the_limit_counts_the_objects_of_all_ranks(start, heads, objects):
    engine = start(replace(SHAPE, ranks=2, heads=heads), memory=zeros_of_one_head)
    serve(engine, DOCUMENT)
    assert serve(engine, DOCUMENT) == pytest.approx(0.83 * STORE_TOKENS / objects, rel=0.02)


def test_the_skipped_blocks_are_counted_and_named_once(start, caplog):
    engine = start()
    skipped = skipped_blocks(engine, DOCUMENT)
    assert skipped * BLOCK == len(DOCUMENT) - 1 - serve(engine, DOCUMENT)
    assert caplog.text.count(f"a request of {len(DOCUMENT)} tokens is larger than the store") == 1


def test_a_prompt_that_fits_is_saved_whole(start):
    engine, prompt = start(), DOCUMENT[: int(0.83 * STORE_TOKENS)]
    assert skipped_blocks(engine, prompt) == 0
    assert serve(engine, prompt) == len(prompt) // BLOCK * BLOCK


def test_a_store_that_has_grown_gets_the_rest_of_the_prompt(start):
    engine = start()
    limit = engine.connector.scheduler_side.save_limit
    resize_local_store(load_settings({}, os.environ), 2 * STORE_BYTES)
    serve(engine, DOCUMENT)
    wait_until(lambda: len(DOCUMENT) < limit.tokens < 2 * STORE_TOKENS)
    serve(engine, DOCUMENT)
    assert serve(engine, DOCUMENT) == len(DOCUMENT) - 1


def test_the_limit_is_lifted_while_the_master_does_not_tell_its_size(start):
    engine = start()
    limit = engine.connector.scheduler_side.save_limit
    known = limit.tokens
    with mock.patch.object(limit, "_read_space", return_value=None):
        serve(engine, DOCUMENT)
        wait_until(lambda: limit.tokens == sys.maxsize)
    serve(engine, DOCUMENT)
    wait_until(lambda: limit.tokens == known)


def test_a_larger_prompt_hits_whole_with_a_disk_tier(start, tmp_path):
    engine = start(disk_dir=str(tmp_path / "disk"))
    serve(engine, DOCUMENT)
    assert serve(engine, DOCUMENT) == len(DOCUMENT) - 1


def noise(shape):
    """Finite values that do not pack."""
    memory = kv_memory(shape)
    memory.view(torch.int16).random_(0, 0x7F00, generator=torch.Generator().manual_seed(0))
    return memory


@pytest.mark.skipif(not has_fast_path(), reason="this processor does not pack")
@pytest.mark.parametrize(("memory", "gain"), [(kv_memory, 32 / 22), (noise, 1.0)], ids=["real values", "noise"])
def test_the_limit_counts_bf16_blocks_as_they_are_stored(start, memory, gain):
    engine, document = start(replace(SHAPE, bf16=True), memory=memory), prompt_of(1, STORE_TOKENS * 7 // 4)
    serve(engine, prompt_of(2, 4 * BLOCK))
    serve(engine, document)
    assert serve(engine, document) == pytest.approx(0.83 * gain * STORE_TOKENS, rel=0.02)


@pytest.mark.parametrize(
    "facts",
    [{"write_policy": "write_back"}, {"shape": replace(SHAPE, windows=(4 * BLOCK, 4 * BLOCK))}],
    ids=["write-back", "sliding window"],
)
def test_there_is_no_limit_where_a_hit_needs_the_end_of_the_prompt(start, facts):
    assert skipped_blocks(start(**facts), DOCUMENT) == 0

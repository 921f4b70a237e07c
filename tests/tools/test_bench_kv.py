"""The caches of the benchmarks' simulated models stand for real KV, also where the size of a stored object counts."""

import math

import pytest
import torch

from bench import simulated_kv, transfer
from bench.connectors import CONNECTORS
from bench.engine import grouped_memory, kv_memory
from bench.fleets.fleet import FleetSetup
from bench.harness import KVLEDGER
from bench.node import engine as node
from bench.node.models import MODELS as NODE_MODELS
from bench.replay.arrival import Arrival
from bench.replay.engine import Layout, Scaled, shape_for
from bench.replay.models import MODELS
from kvledger_conformance.engine import compat
from tests.support.zstd import compress

pytestmark = pytest.mark.covers("bench/")
MODULE, NAME = CONNECTORS[KVLEDGER]
ARRIVALS = [Arrival(0, range(4), 0)]
CACHES = {
    "transfer": (transfer.shape_of(transfer.BLOCK_BYTES[1]), kv_memory),
    "fleet": (FleetSetup(cache_tokens=1024).shape, grouped_memory),
    "node": (node.shape_of(NODE_MODELS["windows"], ranks=1, block=64, longest=64, cached=1), grouped_memory),
    "cost of a replay": (shape_for(ARRIVALS, Layout()), Layout(blocks_first=True).memory),
    "replay": (shape_for(ARRIVALS, Scaled(MODELS["llama"])), grouped_memory),
    "replay with a state": (shape_for(ARRIVALS, Scaled(MODELS["qwen3.5"])), grouped_memory),
}


@pytest.mark.parametrize(("shape", "memory"), CACHES.values(), ids=CACHES)
def test_a_cache_is_bf16_and_compresses_as_real_kv_does(shape, memory):
    layer = memory(shape)[0]
    assert layer.dtype == compat.make_config(shape, NAME, MODULE, {}).model_config.dtype == torch.bfloat16
    assert layer[0, 0].nbytes % 512 == 0
    data = layer[:64].clone().flatten().view(torch.uint8).numpy()
    assert len(data) / compress(data) == pytest.approx(1.45, abs=0.02)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_no_value_looks_like_nan_to_a_save(dtype):
    assert simulated_kv.memory([simulated_kv.TOKENS + 1, 2 * simulated_kv.HEAD_SIZE], dtype).isfinite().all()


@pytest.mark.parametrize("model", [MODELS["llama"], MODELS["gemma-4"]], ids=lambda model: model.title)
def test_a_block_is_shrunk_by_a_power_of_two_so_that_the_allocator_rounds_it_as_the_real_one(model):
    assert math.log2(1024 * model.token_kib / model.block_bytes).is_integer()

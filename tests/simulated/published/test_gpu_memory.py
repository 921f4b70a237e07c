"""kvledger's memory on a GPU fits into the margin that vLLM leaves. docs/internals/cuda.md shows this calculation.

tests/real/gpu/test_device_memory.py checks that a rank keeps to the sizes that count here.
"""

import math
import tempfile
from pathlib import Path

import pytest

from kvledger.identity.tensor_digest import PIECE_BYTES, SUMS_ON_DEVICE
from kvledger.worker.memory.head_layouts import HeadsFirst
from kvledger.worker.memory.layout import DEVICE_BYTES, CacheLayout
from kvledger.worker.memory.streams import stream_count
from tests.simulated.published.catalog import DEPLOYMENTS
from tests.simulated.published.client import running_trials
from tests.support.releases import since

pytestmark = since(36)

MIB = 1 << 20
SEGMENT = 2 * MIB
"""PyTorch takes memory in multiples of this size, and one such segment for the small tensors of each stream."""
DIGEST_BYTES = 6 * PIECE_BYTES + MIB + 3 * 512 * SUMS_ON_DEVICE
"""The copies and products of a piece, the keys, and the sums: two batches, and one of them joined."""


def blocks_of(deployment):
    """Runs in a trial. For each layout that a cache group may get on one rank: the bytes of a block, and its lines."""
    from tests.simulated.published.model import build_model

    with tempfile.TemporaryDirectory() as folder:
        model = build_model(deployment, Path(folder))
    (_, caches), layouts = model.allocate_cache(), []
    for number in model.block_tokens:
        layers = {name: caches[name] for name in model.rank_cache.kv_cache_groups[number].layer_names}
        layouts.append(CacheLayout.from_tensors(layers, model.rank_cache.num_blocks))
        if (heads := math.gcd(*(layer.shape[1] for layer in layers.values()))) > 1:
            layouts.append(HeadsFirst(layouts[-1].layers, heads))
    return {"blocks": [(layout.object_bytes, layout.tables.lines.shape[1]) for layout in layouts]}


def index_bytes(block, lines):
    """What a load needs beside its buffer: two numbers for each line, and the indices of two pieces."""
    return 8 * lines * (2 + 2 * max(1, DEVICE_BYTES // block))


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    with running_trials(tmp_path_factory.mktemp("memory")) as trials:
        yield trials


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_copies_and_the_digest_take_at_most_half_of_what_vllm_leaves_to_pytorch(trials, name):
    from vllm.v1.worker.extensible_kv_cache import KV_CACHE_MARGIN_FLOOR_BYTES, KV_CACHE_NON_TORCH_RESERVE_BYTES

    blocks = trials.ask(f"{__name__}:blocks_of", DEPLOYMENTS[name])["blocks"]
    block, index = max(size for size, _ in blocks), max(index_bytes(*one) for one in blocks)
    buffer = max(DEVICE_BYTES, block)
    streams = stream_count(buffer)
    copies = streams * (buffer + index + 2 * SEGMENT)
    print(f"{name}: blocks of {block / MIB:.1f} MiB, {streams} streams, {copies / MIB:.0f} MiB for copies")
    assert copies + DIGEST_BYTES <= (KV_CACHE_MARGIN_FLOOR_BYTES - KV_CACHE_NON_TORCH_RESERVE_BYTES) // 2

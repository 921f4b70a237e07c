"""A rank of the suite looks as a rank of vLLM does, and the suite sees exactly which blocks a copy touches."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import pytest
import torch
from vllm.v1.worker.utils import allocate_kv_cache

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.memory import GARBAGE
from kvledger_conformance.suite.driver import driving
from kvledger_conformance.suite.targets import KVLEDGER, Target
from tests.conformance import strangers


class Notes(strangers.Nothing):
    seen: ClassVar[list[tuple[Any, ...]]] = []

    def register_kv_caches(self, kv_caches):
        self.caches = kv_caches

    def written(self):
        return [bool((cache.view(torch.int64) != GARBAGE).any()) for cache in self.caches.values()]

    def start_load_kv(self, forward_context, **_):
        assert all(forward_context.no_compile_layers[name].kv_cache is cache for name, cache in self.caches.items())

    def wait_for_layer_load(self, layer_name):
        self.seen.append(("wait", layer_name, self.written()))

    def save_kv_layer(self, layer_name, kv_layer, attn_metadata, **_):
        slots = (kv_layer.view(torch.int64).flatten() != GARBAGE).nonzero().flatten()
        assert slots.tolist() == attn_metadata.slot_mapping.tolist()
        self.seen.append(("save", layer_name, self.written()))


@pytest.mark.parametrize("depth", [1, 2])
def test_the_hooks_of_a_layer_stand_around_its_forward(depth):
    Notes.seen.clear()
    with driving(Target("notes", __name__, "Notes"), compat.Shape(depth=depth)) as driver:
        driver.run([{"do": "add", "name": "a", "blocks": "a", "tail": 2, "tokens": 1}, {"do": "finish"}])
    assert Notes.seen == [
        ("wait", "layer0", [False, False]),
        ("save", "layer0", [True, False]),
        ("wait", "layer1", [True, False]),
        ("save", "layer1", [True, True]),
    ]


def placed(caches):
    return {
        name: (t.shape, t.stride(), t.dtype, t.storage_offset(), t.untyped_storage().nbytes())
        for name, t in caches.items()
    }


@pytest.mark.parametrize(
    "shape", [compat.Shape(), compat.Shape(heads=4, ranks=2), compat.Shape(windows=(None, compat.STATE))]
)
def test_the_caches_are_those_that_vllm_would_allocate(shape):
    with driving(KVLEDGER, shape) as driver:
        rank = driver.engine.ranks[-1]
        layout = rank.connector._vllm_config.cache_config.get_resolved_kv_cache_layout()
        real = allocate_kv_cache(compat.make_cache_config(shape, rank.index), torch.device("cpu"), layout)
        assert placed(rank.tensors) == placed(real)


def test_scheduler_and_ranks_share_the_id_of_their_engine():
    ids = []
    for _ in range(2):
        with driving(strangers.of(strangers.Nothing), compat.Shape(ranks=2)) as driver:
            connectors = [driver.engine.connector, *(rank.connector for rank in driver.engine.ranks)]
            ids.append({one._kv_transfer_config.engine_id for one in connectors})
    assert len(ids[0]) == len(ids[1]) == 1
    assert ids[0] != ids[1]


COPIES = {
    "a view across layers": lambda whole: whole[:, 3:6:2].clone(),
    "rows of a later dimension": lambda whole: whole.index_select(1, torch.tensor([3, 5])),
    "a subscript": lambda whole: whole[1][torch.tensor([3, 5]), :, torch.tensor([0, 3])],
    "several tensors": lambda whole: torch.stack([whole[0, 3], whole[1, 5]]),
    "slots": lambda whole: whole[0].view(-1, 2).gather(0, torch.tensor([[12], [23]])),
}


@pytest.mark.parametrize("copy", COPIES)
def test_a_copy_touches_only_its_own_blocks(copy):
    with driving(strangers.of(strangers.Nothing), compat.Shape()) as driver, ThreadPoolExecutor(1) as thread:
        first = driver.engine.ranks[0].tensors["layer0"]
        whole = first.as_strided((2, *first.shape), (first.numel(), *first.stride()))
        thread.submit(COPIES[copy], whole).result(30)
        assert [transfer.notes["reads"] for transfer in driver.world.transfers] == [{3, 5}]

"""A rank of the suite looks as a rank of vLLM does, and the suite sees exactly which blocks a copy touches."""

import dataclasses
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import pytest
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import SupportsHMA
from vllm.v1.worker.utils import allocate_kv_cache

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.memory import GARBAGE
from kvledger_conformance.properties import Impossible
from kvledger_conformance.suite.driver import driving
from kvledger_conformance.suite.targets import KVLEDGER, Target
from tests.conformance import strangers
from tests.support.limits import HANG_S


class Hybrid(strangers.Nothing, SupportsHMA):
    def request_finished_all_groups(self, request, block_ids):
        return False, None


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


HYBRID = compat.Shape(ranks=4, heads=2, windows=(None, compat.STATE))
MORE_IN_WINDOWS = compat.Shape(ranks=4, heads=1, window_heads=2, windows=(None, 6))
LATENT = compat.Shape(ranks=4, heads=8, latent=True)
LATENT_HYBRID = dataclasses.replace(LATENT, windows=(None, compat.STATE))


@pytest.mark.parametrize(
    ("shape", "holders"),
    [
        (compat.Shape(ranks=4), ["abcd", "abcd"]),
        (compat.Shape(ranks=4, heads=2), ["aabb", "aabb"]),
        (HYBRID, ["aabb", "abcd"]),
        (MORE_IN_WINDOWS, ["aaaa", "aabb"]),
        (LATENT_HYBRID, ["aaaa", "abcd"]),
    ],
)
def test_ranks_hold_equal_bytes_only_where_they_have_the_same_head(shape, holders):
    """`holders` has a word for each layer, and in it a letter for each rank. Equal letters stand for equal bytes."""
    with driving(Target("hybrid", __name__, "Hybrid"), shape) as driver:
        driver.run([{"do": "add", "name": "a", "blocks": "a", "tail": 0, "tokens": 4}, {"do": "step"}])
        tables = driver.engine.tables_by_group()["a"]
        for layer, expected in enumerate(holders):
            block = tables[shape.group(layer)][0]
            held = [rank.tensors[shape.layers[layer]][block].numpy().tobytes() for rank in driver.engine.ranks]
            distinct = list(dict.fromkeys(held))
            assert "".join("abcd"[distinct.index(one)] for one in held) == expected


@pytest.mark.parametrize(
    ("shape", "named_heads", "replicas"),
    [(HYBRID, 2, 1), (MORE_IN_WINDOWS, 1, 1), (LATENT, 8, 4), (LATENT_HYBRID, 8, 1)],
)
def test_a_connector_is_told_of_the_model_what_vllm_would_tell(shape, named_heads, replicas):
    with driving(Target("hybrid", __name__, "Hybrid"), shape) as driver:
        for connector in (driver.engine.connector, driver.engine.ranks[-1].connector):
            config = connector._vllm_config
            model = config.model_config
            assert model.get_total_num_kv_heads() == named_heads
            assert model.get_num_kv_heads(config.parallel_config) == 1
            assert model.use_mla == shape.latent
            assert getattr(model.hf_text_config, "swa_num_key_value_heads", 0) == shape.window_heads
            assert connector._kv_cache_config.kv_tp_replicas == replicas


def test_layers_of_two_sizes_are_refused():
    with pytest.raises(ValueError, match=r"window_heads=4 .* heads=2 .* at least as many ranks as heads"):
        compat.Shape(ranks=2, heads=2, window_heads=4, windows=(None, 6))


def test_a_connector_for_one_cache_group_gets_no_model_with_two():
    with pytest.raises(Impossible, match="SupportsHMA"), driving(strangers.of(strangers.Nothing), HYBRID):
        pass


@pytest.mark.parametrize(
    "shape",
    [compat.Shape(), compat.Shape(heads=4, ranks=2), compat.Shape(windows=(None, compat.STATE)), HYBRID, LATENT_HYBRID],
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
        thread.submit(COPIES[copy], whole).result(HANG_S)
        assert [set(transfer.blocks) for transfer in driver.world.transfers] == [{3, 5}]

"""Staged copies of a cache that vLLM allocated: the bytes in each layout, and the operators that a GPU would get."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from vllm.v1.kv_cache_interface import KVCacheTensor
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.worker.utils import allocate_kv_cache

from kvledger.worker.memory.head_layouts import HeadsFirst
from kvledger.worker.memory.layout import CacheLayout
from tests.support.releases import Layer, cache_of

pytestmark = pytest.mark.vllm_interface

LAYERS = [f"layer{i}" for i in range(80)]
PAGE = 8192  # a 70B model on 8 GPUs
BLOCKS = 102  # one call of 64 MiB


class Launches(TorchDispatchMode):  # type: ignore[misc]
    """Notes each operator that reads or writes data."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[tuple[str, tuple[torch.Tensor, ...]]] = []

    def __torch_dispatch__(self, func, _types, args=(), kwargs=None):
        name = func.overloadpacket.__name__
        if not func.is_view and name not in ("empty", "detach_", "numel", "size", "stride", "storage_offset"):
            self.calls.append((name, args))
        return func(*args, **kwargs or {})


def with_own_storage(layer: torch.Tensor) -> torch.Tensor:
    """The same memory, as vLLM's extensible cache hands out a layer: DLPack makes a storage of only this layer."""
    return torch.from_dlpack(layer)


def allocated(layout: str, heads_first: bool, blocks: int = BLOCKS, extensible: bool = False) -> CacheLayout:
    cache = cache_of(Layer().group(LAYERS, num_kv_heads=2, head_size=64, dtype=torch.bfloat16), num_blocks=blocks)
    strides = (PAGE, PAGE * len(LAYERS)) if layout[0] == "B" else (PAGE * blocks, PAGE)
    cache.kv_cache_tensors = [KVCacheTensor(PAGE * blocks * len(LAYERS), LAYERS, *strides)]
    layers = allocate_kv_cache(cache, torch.device("cpu"), KVCacheLayout[layout])
    if extensible and layout[0] == "L":
        layers = {name: with_own_storage(layer) for name, layer in layers.items()}
        assert len({layer.untyped_storage().data_ptr() for layer in layers.values()}) == len(LAYERS)
    made = CacheLayout.from_tensors(layers, blocks)
    made = HeadsFirst(made.layers, 2) if heads_first else made
    made.via_buffer = True
    return made


def rows_with_trailers(count: int) -> torch.Tensor:
    return torch.zeros((count, PAGE * len(LAYERS) + 32), dtype=torch.uint8)[:, :-32]


@pytest.mark.parametrize("heads_first", [False, True])
@pytest.mark.parametrize("name", ["LBNHC", "LBHNC", "BLNHC", "BLHNC", "LBNHC extensible", "LBHNC extensible"])
def test_operators_do_not_grow_with_layers(name, heads_first):
    layout, rows = allocated(name[:5], heads_first, extensible="extensible" in name), rows_with_trailers(BLOCKS)
    assert layout.segments_per_object == (1 if name[0] == "B" else len(LAYERS))
    for copy, of_a_piece in ((layout.gather, 2), (layout.scatter, 3)):
        for blocks, pieces in ((1, 1), (25, 1), (BLOCKS, 5)):  # a device also gets the block ids, and a load's lines
            with Launches() as launches:
                copy(range(blocks), rows[:blocks])
            assert len(launches.calls) == pieces * of_a_piece
            crossings = [args[:2] for operator, args in launches.calls if operator == "copy_"]
            assert {tensor.is_contiguous() for pair in crossings for tensor in pair} == {True}


@pytest.mark.parametrize("heads_first", [False, True])
@pytest.mark.parametrize("names", [("LBNHC", "BLNHC"), ("BLNHC", "LBNHC"), ("LBHNC", "BLHNC"), ("BLHNC", "LBHNC")])
def test_blocks_first_and_layers_first_have_the_same_objects(names, heads_first):
    writer, reader = (allocated(name, heads_first, blocks=3, extensible=True) for name in names)
    generator, rows = torch.Generator().manual_seed(1), rows_with_trailers(2)
    for layer in writer.layers:
        layer.tensor.normal_(generator=generator)

    writer.gather([2, 0], rows)
    reader.scatter([1, 2], rows)

    for written, read in zip(writer.layers, reader.layers, strict=True):
        assert torch.equal(read.tensor[[1, 2]], written.tensor[[2, 0]])
        assert not read.tensor[0].any()

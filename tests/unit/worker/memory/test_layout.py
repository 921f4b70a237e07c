"""Address arithmetic over every form of KV cache that vLLM hands out, bytes compared with a slow, obvious reader."""

import ctypes
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import itemgetter
from threading import Barrier

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from kvledger.worker.memory import crossing
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.tables import tables_of
from tests.support.limits import HANG_S
from tests.unit.refusals import refuses

BLOCKS = 6
DEVICES = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]


def filled(shape: tuple[int, ...], device: str) -> torch.Tensor:
    count = torch.Size(shape).numel()
    return (torch.arange(count, dtype=torch.int64) * 2654435761 % 251).to(torch.uint8).view(shape).to(device)


def own_storage(layer: torch.Tensor) -> torch.Tensor:
    """As in vLLM's extensible cache: the storage has only this layer's blocks, and other addresses follow."""
    blocks = layer[:BLOCKS]
    storage = torch._C._construct_storage_from_data_pointer(blocks.data_ptr(), blocks.device, blocks.nbytes)
    alone = blocks.new_empty(0).set_(storage, 0, blocks.shape, blocks.stride())
    alone.owner = layer
    return alone


FORMS: dict[str, Callable[[str], Sequence[torch.Tensor]]] = {
    "blocks outermost": lambda device: [filled((BLOCKS, 2, 4, 8), device) + i for i in range(3)],
    "planes outermost": lambda device: [filled((2, BLOCKS, 4, 8), device) + i for i in range(2)],
    "heads before blocks": lambda device: [filled((3, BLOCKS, 4, 8), device).permute(1, 0, 2, 3)],
    "interleaved layers": lambda device: filled((BLOCKS, 3, 2, 4, 8), device).unbind(1),
    "padded blocks": lambda device: [filled((BLOCKS * 80 + 7,), device).as_strided((BLOCKS, 2, 32), (80, 32, 1), 7)],
    "kernel blocks": lambda device: [filled((BLOCKS * 2, 4, 8), device)],
    "two layers in one storage": lambda device: filled((2, BLOCKS, 8, 8), device).unbind(0),
    "a storage for each layer": lambda device: [own_storage(layer) for layer in filled((3, BLOCKS + 2, 8, 8), device)],
    "layers at unequal distances": lambda device: itemgetter(0, 1, 3, 2)(filled((4, BLOCKS, 8, 8), device)),
    "four byte items": lambda device: [filled((BLOCKS, 2, 4, 32), device).view(torch.float32)],
}


def make_caches(form: str, device: str = "cpu") -> dict[str, torch.Tensor]:
    return {f"l{i}": tensor for i, tensor in enumerate(FORMS[form](device))}


def block_of(tensor: torch.Tensor, block: int) -> torch.Tensor:
    """One logical block by plain indexing, in ascending address order, as bytes."""
    dim = 0 if tensor.shape[0] % BLOCKS == 0 and tensor.shape[0] >= BLOCKS else 1
    ratio = tensor.shape[dim] // BLOCKS
    part = tensor.narrow(dim, block * ratio, ratio)
    order = sorted(range(part.dim()), key=lambda d: -part.stride(d))
    return part.permute(order).contiguous().flatten().cpu().view(torch.uint8)


def expected_object(caches: dict[str, torch.Tensor], block: int) -> torch.Tensor:
    return torch.cat([block_of(t, block) for t in caches.values()])


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("form", FORMS)
def test_gather_reads_exactly_the_blocks_bytes(form, device):
    caches = make_caches(form, device)
    layout = CacheLayout.from_tensors(caches, BLOCKS)
    wanted = [4, 0, 3]
    out = torch.empty((3, layout.object_bytes), dtype=torch.uint8)

    layout.gather(wanted, out)

    for row, block in zip(out, wanted, strict=True):
        assert torch.equal(row, expected_object(caches, block))


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("form", FORMS)
def test_scatter_writes_the_blocks_and_not_a_byte_beside_them(form, device):
    source, target = make_caches(form, device), make_caches(form, device)
    layout = CacheLayout.from_tensors(target, BLOCKS)
    storages = {t.untyped_storage().data_ptr(): t for t in target.values()}
    for tensor in storages.values():
        torch.empty(0, dtype=torch.uint8, device=device).set_(tensor.untyped_storage()).fill_(255)
    objects = torch.stack([expected_object(source, b) for b in (5, 2)])

    layout.scatter([5, 2], objects)

    for block in range(BLOCKS):
        got = expected_object(target, block)
        want = expected_object(source, block) if block in (5, 2) else torch.full_like(got, 255)
        assert torch.equal(got, want)
    touched = sum(
        int((torch.empty(0, dtype=torch.uint8, device=device).set_(t.untyped_storage()) != 255).sum())
        for t in storages.values()
    )
    assert touched == 2 * layout.object_bytes


@pytest.mark.parametrize("device", DEVICES)
def test_threads_copy_different_blocks_at_once(device):
    cache = torch.zeros((4, BLOCKS, 1 << 14), dtype=torch.uint8, device=device)
    assert not cache.any()  # and the device has finished
    layout, together = (
        CacheLayout.from_tensors(dict(zip("abcd", cache, strict=True)), BLOCKS),
        Barrier(BLOCKS, timeout=HANG_S),
    )

    def there_and_back(block: int) -> bool:
        if device == "cuda":
            torch.cuda.set_stream(torch.cuda.Stream(cache.device))
        rows = torch.empty((2, 1, layout.object_bytes), dtype=torch.uint8, pin_memory=device == "cuda")
        right = []
        for value in range(block, 10 * BLOCKS, BLOCKS):
            together.wait()
            layout.scatter([block], rows[0].fill_(value))
            layout.gather([block], rows[1])
            right.append(bool((rows[1] == value).all()))
        return all(right)

    with ThreadPoolExecutor(BLOCKS) as pool:
        assert all(pool.map(there_and_back, range(BLOCKS)))


class Allocations(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.sizes = []

    def __torch_dispatch__(self, operator, _types, arguments=(), options=None):
        result = operator(*arguments, **options or {})
        if "empty" in str(operator):
            self.sizes.append(result.nbytes)
        return result


@pytest.mark.parametrize("form", FORMS)
def test_copies_of_a_device_take_a_bounded_part_of_its_memory(form, monkeypatch):
    caches, target = make_caches(form), make_caches(form)
    layout = CacheLayout.from_tensors(caches, BLOCKS)
    monkeypatch.setattr("kvledger.worker.memory.layout.DEVICE_BYTES", 2 * (layout.object_bytes + 16) + 1)
    wanted, loader = [4, 0, 3, 1, 2], CacheLayout.from_tensors(target, BLOCKS)
    layout.via_buffer = loader.via_buffer = True
    out = torch.empty((5, layout.object_bytes + 16), dtype=torch.uint8)[:, :-16]

    with Allocations() as allocations:
        layout.gather(wanted, out)

    assert max(allocations.sizes) == 2 * (layout.object_bytes + 16)
    assert all(torch.equal(row, expected_object(caches, b)) for row, b in zip(out, wanted, strict=True))
    loader.scatter([0, 1, 2, 3, 5], out)
    assert torch.equal(expected_object(target, 5), expected_object(caches, 2))


@pytest.mark.parametrize("form", FORMS)
def test_direct_segments_are_the_same_bytes_in_the_same_order(form):
    caches = make_caches(form)
    layout = CacheLayout.from_tensors(caches, BLOCKS)
    all_pointers, all_sizes = layout.segments(range(BLOCKS))
    for block, pointers, sizes in zip(range(BLOCKS), all_pointers, all_sizes, strict=True):
        raw = b"".join(ctypes.string_at(p, n) for p, n in zip(pointers, sizes, strict=True))
        assert raw == expected_object(caches, block).numpy().tobytes()
        regions = layout.regions()
        assert all(
            any(base <= p and p + n <= base + size for base, size in regions)
            for p, n in zip(pointers, sizes, strict=True)
        )


def test_layers_that_share_one_cache_count_once():
    caches = make_caches("blocks outermost")
    caches["shared"] = caches["l0"]
    assert len(CacheLayout.from_tensors(caches, BLOCKS).layers) == 3


def test_neighbours_in_memory_are_one_segment():
    assert CacheLayout.from_tensors(make_caches("interleaved layers"), BLOCKS).segments_per_object == 1
    assert CacheLayout.from_tensors(make_caches("two layers in one storage"), BLOCKS).segments_per_object == 2
    assert CacheLayout.from_tensors(make_caches("planes outermost"), BLOCKS).segments_per_object == 4


def test_each_storage_is_one_region():
    assert len(CacheLayout.from_tensors(make_caches("interleaved layers"), BLOCKS).regions()) == 1


@pytest.mark.parametrize("block", [-1, BLOCKS])
def test_no_address_outside_the_pool_is_computed(block):
    layout = CacheLayout.from_tensors(make_caches("blocks outermost"), BLOCKS)
    out = torch.empty((1, layout.object_bytes), dtype=torch.uint8)
    with pytest.raises(IndexError, match="outside the pool"):
        layout.segments([block])
    with pytest.raises(IndexError, match="outside the pool"):
        layout.gather([block], out)
    with pytest.raises(IndexError, match="outside the pool"):
        layout.scatter([block], out)


@pytest.mark.parametrize("tensor", [torch.empty(4, 5, 7), torch.empty(100).as_strided((BLOCKS, 4, 4), (10, 2, 1))])
def test_an_unknown_form_or_overlapping_elements_are_refused_by_layer(tensor):
    with refuses("kv_caches['odd']"):
        CacheLayout.from_tensors({"odd": tensor}, BLOCKS)


def test_other_accelerators_than_cuda_copy_no_complex_numbers():
    """Not every accelerator has kernels for complex128."""
    layout = CacheLayout.from_tensors({"layer": torch.zeros(4, 64, device="meta")}, 4)
    assert [view.dtype for view in layout._views] == [torch.int64]


@pytest.mark.parametrize("has_script", [True, False])
def test_copies_for_a_device_are_right_with_torchscript_and_without(monkeypatch, has_script):
    if not has_script:
        monkeypatch.delattr(torch.jit, "script")
    cross = crossing.cross_without_lock.__wrapped__()
    assert (cross is not crossing.cross) == has_script
    blocks, rows = torch.arange(12).view(4, 3), torch.zeros(3, 5, dtype=torch.int64)[:, :3]
    cross([blocks], [rows[:1]], None, [3, 0, 2], rows, 2)
    assert rows.equal(blocks[[3, 0, 2]])
    cross(*tables_of([blocks], [rows[:1]]), [0, 1, 3], rows, 2)
    assert rows.equal(blocks[[0, 1, 3]])

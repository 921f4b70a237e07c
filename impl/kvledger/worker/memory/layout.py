"""Address arithmetic: where the bytes of one logical block lie, for CPU and CUDA tensors alike.

A layer's KV cache is any strided tensor with a block dimension: blocks outermost or behind a K/V plane, padded,
several layers in one storage, kernel blocks smaller than the logical block. One logical block of one layer is a fixed
list of dense byte runs at a fixed distance from the block's start, so a block is `base + block_id * stride + offset`.

Object bytes = for each layer in order, its runs in ascending address order. Direct and staged transfers give the same
bytes. vLLM puts all layers into one allocation, at equal distances, so one operator copies blocks in all layers.
"""

import dataclasses
import itertools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray

from kvledger.errors import UnsupportedError
from kvledger.worker.memory.crossing import cross_without_lock
from kvledger.worker.memory.streams import CopyStreams
from kvledger.worker.memory.tables import Tables, tables_of

WORDS = (torch.complex128, torch.int64, torch.int32, torch.int16, torch.uint8)
DEVICE_BYTES = 16 << 20
"""The size of a copy's buffer on the device, unless one block is larger. `streams.py` bounds the number of these buffers."""
HOST_DEVICES = ("cpu",)
"""Their blocks need no such buffer."""
_PLAIN_ADDRESSES = ("cpu", "cuda")
"""Devices on which a storage is only an address and a size, and which have kernels for every word."""


@dataclass(frozen=True, slots=True)
class LayerLayout:
    """One layer: `base` is the address of block 0, `stride` the bytes between blocks, `offsets` where runs of `run`
    bytes begin."""

    name: str
    tensor: torch.Tensor
    num_blocks: int
    base: int
    stride: int
    offsets: tuple[int, ...]
    run: int

    def block(self, block_id: int) -> torch.Tensor:
        """A view of one block, with the layer's own type."""
        dim = _block_dim(self.name, tuple(self.tensor.shape), self.num_blocks)
        kernel_blocks = self.tensor.shape[dim] // self.num_blocks
        return self.tensor.narrow(dim, block_id * kernel_blocks, kernel_blocks)


@dataclass(frozen=True, slots=True)
class _Run:
    """Dense bytes of every block, as far as they lie side by side: of one layer, or of layers that are neighbours."""

    tensor: torch.Tensor
    base: int
    stride: int
    size: int

    def continues(self, before: "_Run") -> bool:
        """Whether these bytes follow at once upon the others', in the same memory and in each block."""
        same = self.tensor.untyped_storage().data_ptr() == before.tensor.untyped_storage().data_ptr()
        return same and self.stride == before.stride and self.base == before.base + before.size

    def view(self, num_blocks: int, word: torch.dtype) -> torch.Tensor:
        """`word` view of shape (num_blocks, size / item size) on the tensor's own storage."""
        storage = self.tensor.untyped_storage()
        n = word.itemsize
        first = (self.base - storage.data_ptr()) // n
        empty = torch.empty(0, dtype=word, device=self.tensor.device)
        return empty.set_(storage, first, (num_blocks, self.size // n), (self.stride // n, 1))


def _runs(layers: Sequence[LayerLayout]) -> list[_Run]:
    """The layers' runs in object order, neighbours joined."""
    joined: list[_Run] = []
    for layer in layers:
        for offset in layer.offsets:
            run = _Run(layer.tensor, layer.base + offset, layer.stride, layer.run)
            if joined and run.continues(joined[-1]):
                before = joined.pop()
                run = dataclasses.replace(before, size=before.size + run.size)
            joined.append(run)
    return joined


def _word(runs: Sequence[_Run]) -> torch.dtype:
    """The widest type in which all runs can be copied: a copy of words is ten times as fast as one of bytes."""
    places = [n for run in runs for n in (run.tensor.untyped_storage().data_ptr(), run.base, run.stride, run.size)]
    words = WORDS if runs[0].tensor.device.type in _PLAIN_ADDRESSES else WORDS[1:]
    return next(w for w in words if all(n % w.itemsize == 0 for n in places))


def stacked(views: Sequence[torch.Tensor], dim: int) -> list[torch.Tensor]:
    """Like `torch.stack`, but without a copy: one view for each series of equal views at equal distances.

    The caller must keep the memory of the views alive.
    """
    series: list[list[torch.Tensor]] = []
    for view in views:
        if series and _follows(series[-1], view):
            series[-1].append(view)
        else:
            series.append([view])
    return [_stack(one, dim) for one in series]


def _follows(series: Sequence[torch.Tensor], view: torch.Tensor) -> bool:
    last = series[-1]
    distance = view.data_ptr() - last.data_ptr()
    same_storage = view.untyped_storage().data_ptr() == last.untyped_storage().data_ptr()
    return (
        (same_storage or (view.device == last.device and view.device.type in _PLAIN_ADDRESSES))
        and (view.shape, view.stride()) == (last.shape, last.stride())
        and distance > 0
        and (len(series) == 1 or distance == last.data_ptr() - series[-2].data_ptr())
    )


def _stack(series: Sequence[torch.Tensor], dim: int) -> torch.Tensor:
    first, item = series[0], series[0].element_size()
    shape, strides = list(first.shape), list(first.stride())
    shape.insert(dim, len(series))
    strides.insert(dim, (series[1].data_ptr() - first.data_ptr()) // item if len(series) > 1 else 1)
    begin, last = first.untyped_storage().data_ptr(), series[-1].untyped_storage()
    if last.data_ptr() == begin:
        return first.as_strided(shape, strides)
    # vLLM's extensible cache gives each layer its own storage. The addresses between the layers may have no memory. That is
    # safe, because the stack has only the elements of the series, and an operator touches nothing else.
    size = last.data_ptr() + last.nbytes() - begin
    whole = torch._C._construct_storage_from_data_pointer(begin, first.device, size)  # noqa: SLF001 - no public call does this
    return first.new_empty(0).set_(whole, first.storage_offset(), shape, strides)


def _block_dim(name: str, shape: tuple[int, ...], num_blocks: int) -> int:
    for dim in (0, 1):
        if dim < len(shape) and shape[dim] >= num_blocks and shape[dim] % num_blocks == 0:
            return dim
    raise UnsupportedError(
        field=f"kv_caches[{name!r}]",
        value=shape,
        remedy=f"expected {num_blocks} blocks (or a multiple) in dimension 0 or 1; this layout is not supported",
    )


def layer_layout(name: str, tensor: torch.Tensor, num_blocks: int) -> LayerLayout:
    """Work out a layer's layout from its strides.

    Args:
        name: layer name, for messages.
        tensor: KV cache of the layer, any dtype, any device.
        num_blocks: logical blocks of the pool.

    Raises:
        UnsupportedError: no dimension holds the blocks, or elements overlap.
    """
    dim = _block_dim(name, tuple(tensor.shape), num_blocks)
    item = tensor.element_size()
    kernel_blocks = tensor.shape[dim] // num_blocks
    stride = tensor.stride(dim) * item * kernel_blocks
    inner = [(n, s * item) for d, (n, s) in enumerate(zip(tensor.shape, tensor.stride(), strict=True)) if d != dim]
    inner.append((kernel_blocks, tensor.stride(dim) * item))
    run = item
    outer: list[tuple[int, int]] = []
    for size, step in sorted(((n, s) for n, s in inner if n > 1), key=lambda p: p[1]):
        if step < run:
            raise UnsupportedError(
                field=f"kv_caches[{name!r}]", value=tuple(tensor.stride()), remedy="elements overlap"
            )
        if step == run and not outer:
            run *= size
        else:
            outer.append((size, step))
    steps = [range(0, size * step, step) for size, step in reversed(outer)]
    offsets = tuple(sorted(sum(c) for c in itertools.product(*steps)))
    return LayerLayout(name, tensor, num_blocks, tensor.data_ptr(), stride, offsets, run)


class CacheLayout:
    """All layers of one cache group on one rank.

    Several threads may gather and scatter at once, if no thread writes a block that another thread uses. A copy changes nothing
    in this object, has its own buffer, and waits only for its own stream. PyTorch releases the GIL while it copies.
    """

    parts = 1
    """Heads, or equal shares of the heads, that each have a sum of their own."""
    streams: CopyStreams | None = None
    """A rank on a device gives all its layouts the same streams. Without them, a copy uses its thread's current stream."""

    def __init__(self, layers: Sequence[LayerLayout]) -> None:
        if not layers:
            raise UnsupportedError(field="kv_caches", value={}, remedy="a rank needs at least one layer")
        self.layers = tuple(layers)
        self.num_blocks = layers[0].num_blocks
        self.device = layers[0].tensor.device
        runs = _runs(layers)
        self.object_bytes = sum(run.size for run in runs)
        self.segments_per_object = len(runs)
        self._bases = np.array([run.base for run in runs], dtype=np.int64)
        self._strides = np.array([run.stride for run in runs], dtype=np.int64)
        self._sizes = [run.size for run in runs]
        self._word = _word(runs)
        self._views = stacked([run.view(self.num_blocks, self._word) for run in runs], dim=1)
        self.via_buffer = self.device.type not in HOST_DEVICES
        """Whether objects are put together in a buffer on the device, and cross to the host in one copy."""
        if self.via_buffer:
            cross_without_lock()  # now, and not in several threads at once

    @classmethod
    def from_tensors(cls, kv_caches: Mapping[str, torch.Tensor], num_blocks: int) -> "CacheLayout":
        """Lay out `kv_caches` (layer name → tensor) in the mapping's order; layers that share one cache count once.

        Raises:
            UnsupportedError: see `layer_layout`.
        """
        seen: dict[tuple[int, tuple[int, ...]], LayerLayout] = {}
        for name, tensor in kv_caches.items():
            place = (tensor.data_ptr(), tuple(tensor.stride()))
            if place not in seen:
                seen[place] = layer_layout(name, tensor, num_blocks)
        return cls(list(seen.values()))

    def describe(self) -> str:
        """The physical form of an object, for messages and tests: runs × bytes per layer, equal layers folded."""
        forms = [f"{len(layer.offsets)}x{layer.run}" for layer in self.layers]
        return ",".join(f"{len(list(g))}*{form}" for form, g in itertools.groupby(forms))

    def segments(self, block_ids: Sequence[int]) -> tuple[list[list[int]], list[list[int]]]:
        """Addresses and sizes (bytes) of each block's runs, in object order (direct transfers).

        Raises:
            IndexError: no such block; an address outside the pool is never computed.
        """
        self.check(block_ids)
        ids = np.array(block_ids, dtype=np.int64)
        starts: list[list[int]] = (self._bases + ids[:, None] * self._strides).tolist()
        return starts, [self._sizes] * len(starts)

    def regions(self) -> list[tuple[int, int]]:
        """(address, bytes) of each storage behind the layers, once each (registration for direct transfers)."""
        storages = {s.data_ptr(): s.nbytes() for s in (layer.tensor.untyped_storage() for layer in self.layers)}
        return sorted(storages.items())

    def spans(self) -> NDArray[np.int64]:
        """The dense stretches of a block, in the order in which the checksums of its `parts` read them.

        Each row has the address in block 0, the bytes from block to block, the offset in the object, and the size.
        """
        sizes = np.array(self._sizes, np.int64)
        return np.stack([self._bases, self._strides, np.cumsum(sizes) - sizes, sizes], axis=1)

    def bytes_of(self, name: str) -> range:
        """A layer's bytes, if the layers of a block are laid end to end."""
        sizes = [len(layer.offsets) * layer.run for layer in self.layers]
        index = [layer.name for layer in self.layers].index(name)
        return range(sum(sizes[:index]), sum(sizes[: index + 1]))

    def layer_in(self, rows: NDArray[np.uint8], layer: range) -> NDArray[np.uint8]:
        """A view (objects, stretches, bytes) of one layer in rows that begin with objects. `bytes_of` gives `layer`."""
        return rows[:, None, layer.start : layer.stop]

    def gather(self, block_ids: Sequence[int], out: torch.Tensor) -> None:
        """Copy the blocks into `out`, a uint8 host tensor of shape (blocks, object_bytes). Returns when the copy is done.

        Gaps between the rows of `out` may be overwritten.
        """
        self.check(block_ids)
        with self._copying():
            if self.via_buffer:
                self._cross(block_ids, out, to_device=False)
                return
            ids = torch.tensor(block_ids, dtype=torch.int64, device=self.device)
            for view, column in zip(self._views, self._columns(out), strict=True):
                torch.index_select(view, 0, ids, out=column)

    def scatter(self, block_ids: Sequence[int], source: torch.Tensor) -> None:
        """Copy `source`, a uint8 host tensor of shape (blocks, object_bytes), into the blocks. Returns when the copy is done."""
        self.check(block_ids)
        with self._copying():
            if self.via_buffer:
                self._cross(block_ids, source, to_device=True)
                return
            ids = torch.tensor(block_ids, dtype=torch.int64, device=self.device)
            for view, column in zip(self._views, self._columns(source), strict=True):
                view.index_copy_(0, ids, column)

    def clear(self, block_ids: Sequence[int]) -> None:
        """Fill the blocks with zeros. This allocates no memory on the device."""
        if not block_ids:
            return
        self.check(block_ids)
        with self._copying():
            for view, block_id in itertools.product(self._views, block_ids):
                view[block_id].zero_()

    @contextmanager
    def _copying(self) -> Iterator[None]:
        """A copy that raises has ended, too: else its kernels would touch blocks that belong to another request by then.

        The tensors may have been made in inference mode, and each thread has its own mode.
        """
        with nullcontext() if self.streams is None else self.streams.borrowed():
            try:
                with torch.inference_mode():
                    yield
            finally:
                self._synchronize()

    def _cross(self, block_ids: Sequence[int], objects: torch.Tensor, *, to_device: bool) -> None:
        count = len(block_ids)
        if objects.shape != (count, self.object_bytes):
            raise ValueError(f"rows of shape {tuple(objects.shape)} for {count} blocks of {self.object_bytes} bytes")
        # Also for a few blocks: PyTorch keeps freed memory, and buffers of growing sizes could not reuse it.
        most = max(1, DEVICE_BYTES // objects.stride(0))
        views, columns, lines = self.tables if to_device else (self._views, self._columns_of_row, None)
        cross_without_lock()(views, columns, lines, list(block_ids), objects.view(views[0].dtype), most)

    @cached_property
    def tables(self) -> Tables:
        """What a load on a device writes to."""
        return tables_of(self._views, self._columns_of_row)

    @cached_property
    def _columns_of_row(self) -> list[torch.Tensor]:
        """Nobody touches this row, so it takes no pages."""
        return list(self._columns(torch.empty((1, self.object_bytes), dtype=torch.uint8, device="cpu")))

    def _columns(self, objects: torch.Tensor) -> Sequence[torch.Tensor]:
        """The part of each view in rows of object bytes, as words."""
        shapes = [view.shape[1:] for view in self._views]
        columns = objects.view(self._word).split([shape.numel() for shape in shapes], dim=1)
        return [column.unflatten(1, shape) for column, shape in zip(columns, shapes, strict=True)]

    def _synchronize(self) -> None:
        if self.device.type != "cpu":
            # `torch.cuda.set_sync_debug_mode` can make a wait for the stream itself raise, while the kernels still run.
            torch.get_device_module(self.device).current_stream(self.device).record_event().synchronize()

    def check(self, block_ids: Sequence[int]) -> None:
        """Raise IndexError if the pool lacks one of these blocks."""
        wrong = [b for b in block_ids if not 0 <= b < self.num_blocks]
        if wrong:
            raise IndexError(f"block ids {wrong[:8]} outside the pool of {self.num_blocks} blocks")

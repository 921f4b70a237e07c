"""A rank's blocks as objects that engines of other tensor parallel sizes can read: any run of heads is in known places.

Staged, object bytes = for each head (or equal part of them), for each layer in order, the head's bytes in the cache's
logical order [tokens, content]. So any run of heads is one run of bytes, whatever the cache's own order is.
An object for each head would allow the same, but would multiply the number of objects.

Direct (and `Settings.objects_by_layer`), an object is the cache as it lies: a run of heads is one run of bytes in each layer.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from kvledger.errors import UnsupportedError
from kvledger.keys import Piece
from kvledger.worker.memory.layout import WORDS, CacheLayout, LayerLayout, stacked


class InseparableHeadsError(UnsupportedError):
    """A rank cannot find the heads in a layer's cache. It can still save whole blocks, for engines of its own size."""


class HeadsFirst(CacheLayout):
    """All layers of one cache group on one rank, which has `parts` heads. For staged transfers only.

    Raises:
        InseparableHeadsError: a layer's cache is not [blocks, heads, tokens, content], or has other heads.
    """

    def __init__(self, layers: Sequence[LayerLayout], parts: int) -> None:
        super().__init__(layers)
        for layer in layers:
            shape = tuple(layer.tensor.shape)
            if len(shape) != 4 or shape[1] % parts or shape[0] % self.num_blocks or layer.tensor.stride(-1) != 1:
                raise InseparableHeadsError(
                    field=f"kv_caches[{layer.name!r}]",
                    value=shape,
                    remedy=f"expected {self.num_blocks} blocks, {parts} heads or a multiple, tokens, and dense content",
                )
        self.parts = parts
        self._word = next(word for word in WORDS if all(_fits(layer.tensor, word) for layer in layers))
        self._views = stacked([self._by_head(layer.tensor) for layer in layers], dim=2)

    def _by_head(self, tensor: torch.Tensor) -> torch.Tensor:
        """`tensor` as words of shape (blocks, parts, heads of a part, kernel blocks, tokens, content)."""
        words = tensor.view(self._word)
        blocks = words.unflatten(0, (self.num_blocks, -1)).transpose(1, 2)
        return blocks.unflatten(1, (self.parts, -1))

    def spans(self) -> NDArray[np.int64]:
        by_view = [_dense_stretches(view) for view in self._views]
        addresses, strides, sizes = np.concatenate(by_view, axis=1).reshape(-1, 3).T
        return np.stack([addresses, strides, np.cumsum(sizes) - sizes, sizes], axis=1)

    def layer_in(self, rows: NDArray[np.uint8], layer: range) -> NDArray[np.uint8]:
        by_head = rows[:, : self.object_bytes].reshape(len(rows), self.parts, -1)
        return by_head[:, :, layer.start // self.parts : layer.stop // self.parts]

    def _columns(self, objects: torch.Tensor) -> Sequence[torch.Tensor]:
        by_head = objects.view(self._word).unflatten(1, (self.parts, -1))
        shapes = [view.shape[2:] for view in self._views]
        columns = by_head.split([shape.numel() for shape in shapes], dim=2)
        return [column.unflatten(2, shape) for column, shape in zip(columns, shapes, strict=True)]


def _dense_stretches(view: torch.Tensor) -> NDArray[np.int64]:
    """For each part of a view (blocks, parts, ...), its dense stretches: address in block 0, bytes between blocks, size."""
    item, outer, size = view.element_size(), view.dim(), 1
    while outer > 2 and (view.shape[outer - 1] == 1 or view.stride(outer - 1) == size):
        outer -= 1
        size *= view.shape[outer]
    addresses = np.array(view.data_ptr(), np.int64)
    for dim in range(1, outer):
        addresses = addresses[..., None] + np.arange(view.shape[dim]) * view.stride(dim) * item
    columns = np.broadcast_arrays(addresses.reshape(view.shape[1], -1), view.stride(0) * item, size * item)
    return np.stack(columns, axis=2)


def _fits(tensor: torch.Tensor, word: torch.dtype) -> bool:
    """Whether the tensor can be seen as words of this type."""
    item = tensor.element_size()
    places = itertools.chain((tensor.data_ptr(), tensor.shape[-1] * item), (s * item for s in tensor.stride()[:-1]))
    return tensor.stride(-1) == 1 and all(n % word.itemsize == 0 for n in places)


class HeadsByLayer(CacheLayout):
    """All layers of one cache group on one rank, which has `parts` heads, each of them dense. The
    objects are those of `CacheLayout`, so that engines of one size move as few segments as if they shared with no other.

    Raises:
        InseparableHeadsError: a layer's cache does not keep the heads of a block one after the other.
    """

    def __init__(self, layers: Sequence[LayerLayout], parts: int) -> None:
        super().__init__(layers)
        planes = [plane for layer in layers for plane in _planes(layer, parts)]
        self._starts, self._steps, self._head_bytes = np.array(planes, dtype=np.int64).T
        self._before = np.cumsum(self._head_bytes) - self._head_bytes
        self.parts = parts

    def spans(self) -> NDArray[np.int64]:
        skip = np.arange(self.parts)[:, None] * self._head_bytes
        columns = self._starts + skip, self._steps, self.parts * self._before + skip, self._head_bytes
        return np.stack(np.broadcast_arrays(*columns), axis=2).reshape(-1, 4)

    def heads_of(self, row: Any) -> Any:
        """A copy of one object (a NumPy array of bytes), with one row for each head."""
        if (self._head_bytes == self._head_bytes[0]).all():
            return row.reshape(len(self._before), self.parts, -1).swapaxes(0, 1).reshape(self.parts, -1)
        return np.hstack([plane.reshape(self.parts, -1) for plane in np.split(row, self.parts * self._before[1:])])

    def staged_ranges(self, address: int, piece: Piece, width: int) -> list[tuple[int, int, int]]:
        """Like `ranges`, for the copy of a block that lies at `address`."""
        return self._ranges(address + self.parts * self._before, piece, width)

    def ranges(self, block_id: int, piece: Piece, width: int) -> list[tuple[int, int, int]]:
        """Where the heads of `piece` lie in a block, and in an object that holds `width` heads: layer by layer address, size
        (bytes) and offset in the object.

        Raises:
            IndexError: no such block.
        """
        self.check([block_id])
        return self._ranges(self._starts + block_id * self._steps, piece, width)

    def _ranges(self, planes: Any, piece: Piece, width: int) -> list[tuple[int, int, int]]:
        addresses = planes + piece.at * self._head_bytes
        offsets = width * self._before + piece.skip * self._head_bytes
        return list(zip(addresses.tolist(), (piece.heads * self._head_bytes).tolist(), offsets.tolist(), strict=True))


def _planes(layer: LayerLayout, parts: int) -> list[tuple[int, int, int]]:
    """For each kernel block of a block: its address in block 0, bytes from block to block, and bytes of one of `parts` heads."""
    tensor, item = layer.tensor, layer.tensor.element_size()
    kernel_blocks, rest = divmod(tensor.shape[0], layer.num_blocks)
    size = tensor[0].numel() * item
    if rest or not tensor[0].is_contiguous() or size % parts:
        raise InseparableHeadsError(
            field=f"kv_caches[{layer.name!r}]",
            value=(tuple(tensor.shape), tuple(tensor.stride())),
            remedy=f"expected blocks of {parts} heads, one after the other",
        )
    step = tensor.stride(0) * item
    return [(layer.base + k * step, kernel_blocks * step, size // parts) for k in range(kernel_blocks)]

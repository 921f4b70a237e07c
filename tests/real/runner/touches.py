"""Finds the blocks of a rank's KV cache that the model runner reads and writes.

A comparison with a copy of the cache finds each write that changes a byte, on any device. The emulated device also reports each
address that attention or a Triton kernel touches.
"""

import numpy as np
import torch

_WORDS = {1: torch.int8, 2: torch.int16, 4: torch.int32}
_watched = []


def note(addresses, *, is_write):
    for touches in _watched:
        touches.note(addresses, is_write=is_write)


class Touches:
    """The caller makes sure that only one thread at a time calls `take` or `ignore`."""

    def __init__(self, kv_caches, num_blocks):
        # As integers, because NaN differs from itself.
        words = [cache.view(_WORDS[cache.element_size()]) for cache in kv_caches.values()]
        self._layers = [layer.unflatten(0, (num_blocks, -1)) for layer in words]
        self._copies = [layer.clone() for layer in self._layers]
        self._places = {_place(layer) for layer in self._layers}
        self._num_blocks = num_blocks
        self._lowest = min(base for base, _, _ in self._places)
        self._highest = max(base + num_blocks * stride for base, stride, _ in self._places)
        self._read, self._written = set(), set()
        _watched.append(self)

    def note(self, addresses, *, is_write):
        if not addresses.size or not self._lowest <= int(addresses.flat[0]) < self._highest:
            return
        for base, stride, size in self._places:
            blocks, offsets = np.divmod(addresses.astype(np.int64) - base, stride)
            inside = (blocks >= 0) & (blocks < self._num_blocks) & (offsets < size)
            (self._written if is_write else self._read).update(blocks[inside].tolist())

    def take(self):
        """The blocks that were read, and those that were written, since the last call. Only the model's thread may call it."""
        self._compare(list(range(self._num_blocks)))
        read, written = sorted(self._read), sorted(self._written)
        self._read, self._written = set(), set()
        return read, written

    def ignore(self, blocks, write):
        """What `write` puts into these blocks is not the runner's work."""
        self._compare(blocks)
        write()
        for layer, copy in zip(self._layers, self._copies, strict=True):
            copy[blocks] = layer[blocks]
        torch.accelerator.synchronize()

    def _compare(self, blocks):
        torch.accelerator.synchronize()
        for layer, copy in zip(self._layers, self._copies, strict=True):
            now = layer[blocks]
            changed = (now != copy[blocks]).flatten(1).any(1).tolist()
            self._written.update(block for block, has_changed in zip(blocks, changed, strict=True) if has_changed)
            copy[blocks] = now
        torch.accelerator.synchronize()


def _place(layer):
    """The address of block 0, the bytes from block to block, and the bytes from a block's first element to its end."""
    last = sum((count - 1) * step for count, step in zip(layer.shape[1:], layer.stride()[1:], strict=True))
    item = layer.element_size()
    return layer.data_ptr(), layer.stride(0) * item, (last + 1) * item

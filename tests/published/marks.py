"""A rank's KV cache, with marks in place of KV.

Like real KV, a mark depends on the layer, on the rank's share of it, and on all tokens up to the end of the block.
A mark fills the whole block.
"""

import hashlib
import mmap
import zlib
from collections.abc import Iterator
from dataclasses import dataclass

import numpy
import torch

from tests.published.model import Model
from tests.published.shares import Share

NOISE_BYTES = 64 << 20
NOISE = numpy.frombuffer(numpy.random.default_rng(0).bytes(NOISE_BYTES), dtype=numpy.uint8) & 0x83 | 0x3C
"""Each mark is a slice of these bytes. Read as any float type, they are finite numbers with random signs, and never 0."""


@dataclass(frozen=True)
class Block:
    """A block of a request."""

    group: int
    position: int
    """Its place in the request's block table."""
    number: int
    """Its place in the cache."""
    content: bytes
    """A digest of the tokens that it depends on."""


def digest(tokens: list[int]) -> bytes:
    return hashlib.sha256(numpy.array(tokens)).digest()


class MarkedCache:
    """`layers` is what vLLM hands to the rank's connector."""

    def __init__(self, model: Model, shares: dict[str, Share]) -> None:
        self._memory, self.layers = model.allocate_cache()
        self._groups = model.rank_cache.kv_cache_groups
        self._shares = shares
        # The first index counts the scheduler's blocks, and the second the kernel's blocks within them.
        by_block = (model.rank_cache.num_blocks, -1)
        self._bytes = {name: self.layers[name].view(torch.uint8).unflatten(0, by_block).numpy() for name in shares}

    def write(self, block: Block) -> None:
        for _, page, mark in self._pages(block):
            page[...] = mark

    def wrong_layers(self, block: Block) -> list[str]:
        """The layers in which the block does not have this rank's mark."""
        return [layer for layer, page, mark in self._pages(block) if not numpy.array_equal(page, mark)]

    def erase(self) -> None:
        """Sets all bytes to 0, so that no mark of an earlier request can pass for a loaded one."""
        self._memory.madvise(mmap.MADV_DONTNEED)

    def _pages(self, block: Block) -> Iterator[tuple[str, numpy.ndarray, numpy.ndarray]]:
        """Each layer of the block's group, with the block's bytes in that layer and their mark."""
        for layer in self._groups[block.group].layer_names:
            page = self._bytes[layer][block.number]
            identity = f"{layer} {self._shares[layer]}".encode() + block.content
            start = zlib.crc32(identity) % (NOISE_BYTES - page.size)
            yield layer, page, NOISE[start : start + page.size].reshape(page.shape)

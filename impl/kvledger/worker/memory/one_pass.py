"""Moves the objects of one cache group with the loop of `copy_loop.py`, which copies and sums in one pass.

Model: `spec/models/RankTransfers.tla`.
A load into blocks writes before it knows that the bytes are right. So the caller must guard the
job meanwhile, and each block whose bytes turn out wrong is cleared here.
"""

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from kvledger.worker.memory.checksum import ALL_BITS, ENTRY_BYTES, Checksum
from kvledger.worker.memory.copy_loop import ALIGNMENT, STRIPE, CopyLoop, Numbers, Runs, Sums, Unusable, compiled_loop
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.staging import Slot

LONGEST_RUN = 4096
"""Longer stretches are cut, because the loop prefetches from run to run."""


@dataclass(frozen=True, slots=True)
class Objects:
    """Objects in host memory, one row for each."""

    bases: Numbers
    """Where the object begins. If its parts lie in the objects of another tensor parallel size: a column for each part."""
    trailers: bytes
    """A copy of all their trailers, one after the other."""

    @classmethod
    def at(cls, addresses: Sequence[int], kv_bytes: int, trailer_bytes: int) -> "Objects":
        """Whole objects of this rank's own form."""
        trailer_at = (ctypes.c_char * trailer_bytes).from_address
        trailers = b"".join([trailer_at(address + kv_bytes).raw for address in addresses])
        return cls(np.array(addresses, np.int64)[:, None], trailers)

    def some(self, rows: slice) -> "Objects":
        size = len(self.trailers) // len(self.bases)
        return Objects(self.bases[rows], self.trailers[rows.start * size : rows.stop * size])


class OnePass:
    """Thread-safe. Each method takes the `keys` that the checksums start with, one for each object."""

    def __init__(self, loop: CopyLoop, layout: CacheLayout, in_blocks: Runs, in_object: Runs) -> None:
        self._loop = loop
        self._layout = layout
        self._in_blocks = in_blocks
        self._in_object = in_object
        self._blocks_fit = layout.device.type == "cpu" and in_blocks.are_aligned(1)

    @classmethod
    def of(cls, layout: CacheLayout) -> "OnePass | Unusable":
        """For this layout, if the loop runs here and fits it."""
        if isinstance(loop := compiled_loop(), Unusable):
            return loop
        addresses, strides, offsets, sizes = layout.spans().T
        run = int(np.gcd.reduce([*sizes, layout.object_bytes // layout.parts, LONGEST_RUN]))
        if run % STRIPE:
            return Unusable(f"a block lies in pieces of {run} bytes, and the loop needs multiples of {STRIPE}")
        span = np.repeat(np.arange(len(sizes)), sizes // run).reshape(layout.parts, -1)
        within = np.arange(span.size).reshape(span.shape) * run - (np.cumsum(sizes) - sizes)[span]
        in_blocks, in_object = Runs(addresses[span] + within, strides[span], run), Runs(offsets[span] + within, 1, run)
        if not in_object.are_summable():
            return Unusable("the blocks are too small for the loop")
        return cls(loop, layout, in_blocks, in_object)

    @property
    def reaches_blocks(self) -> bool:
        """Whether the loop can read and write the blocks. It cannot on a GPU, where it only fills staging rows."""
        return self._blocks_fit and not self._layout.via_buffer

    @staticmethod
    def reaches(slot: Slot) -> bool:
        """Whether the loop can write these rows."""
        return (slot.address | slot.pitch) % ALIGNMENT == 0

    def save(self, block_ids: Sequence[int], slot: Slot, checksum: Checksum, keys: Sequence[str]) -> None:
        """Copy the blocks into the first rows of the slot, each with its trailer."""
        tags = self._tags(checksum, keys)
        ids, rows = self._ids(block_ids), _rows(slot, len(keys))
        sums = self._loop.copy(self._in_blocks, ids, self._in_object, rows, tags, sums=checksum.has_sums)
        self._write_trailers(slot, checksum, tags, sums if checksum.has_sums else None)

    def sign(self, slot: Slot, checksum: Checksum, keys: Sequence[str]) -> None:
        """Write the trailers of the slot's first rows, which hold their KV already."""
        if checksum.trailer_bytes:
            tags = self._tags(checksum, keys)
            sums = self._loop.sum(self._in_object, _rows(slot, len(keys)), tags) if checksum.has_sums else None
            self._write_trailers(slot, checksum, tags, sums)

    def _write_trailers(self, slot: Slot, checksum: Checksum, tags: Sums, sums: Sums | None) -> None:
        if checksum.trailer_bytes:
            begin = self._layout.object_bytes
            entries = slot.rows.numpy()[: len(tags), begin : begin + checksum.trailer_bytes].view("<u8")
            entries[:, 0::2], entries[:, 1::2] = tags, ~tags if sums is None else sums

    def load(
        self, objects: Objects, block_ids: Sequence[int], checksum: Checksum, keys: Sequence[str], *, settled: bool
    ) -> list[bool]:
        """Copy the objects into the blocks. Returns for each block whether it is right; every other block is cleared.

        `settled`: a get has brought the objects. An object of a direct transfer has no sum, and only then is its tag enough.
        """
        right, ids = [False] * len(keys), self._ids(block_ids)
        try:
            right = self._copy(objects, self._in_blocks, ids, checksum, keys, settled=settled)
        finally:
            # Attention may multiply the unused tokens of a block by 0, and a NaN would survive that.
            self._layout.clear([block for block, is_right in zip(block_ids, right, strict=True) if not is_right])
        return right

    def load_rows(self, objects: Objects, slot: Slot, checksum: Checksum, keys: Sequence[str]) -> list[bool]:
        """Copy the objects' KV into the first rows of the slot. Returns for each row whether its sums are right."""
        return self._copy(objects, self._in_object, _rows(slot, len(keys)), checksum, keys, settled=False)

    def check(self, objects: Objects, checksum: Checksum, keys: Sequence[str], *, settled: bool) -> list[bool]:
        """For each object, whether it is right. The objects must lie in the rank's own rows."""
        if not checksum.trailer_bytes:
            return [settled] * len(keys)
        tags = self._tags(checksum, keys)
        sums = self._loop.sum(self._in_object, objects.bases, tags) if checksum.has_sums else None
        return _judge(objects, tags, sums, settled=settled)

    def _copy(
        self, objects: Objects, target: Runs, bases: Numbers, checksum: Checksum, keys: Sequence[str], *, settled: bool
    ) -> list[bool]:
        tags = self._tags(checksum, keys)
        sums = self._loop.copy(self._in_object, objects.bases, target, bases, tags, sums=checksum.has_sums)
        if not checksum.trailer_bytes:
            return [settled] * len(keys)
        return _judge(objects, tags, sums if checksum.has_sums else None, settled=settled)

    def _tags(self, checksum: Checksum, keys: Sequence[str]) -> Sums:
        shape = len(keys), self._layout.parts
        if not checksum.trailer_bytes:
            return np.zeros(shape, np.uint64)
        return np.array(checksum.all_tags(keys), np.uint64).reshape(shape)

    def _ids(self, block_ids: Sequence[int]) -> Numbers:
        """Raises IndexError or ValueError rather than let the loop touch other memory than the KV cache."""
        if not self.reaches_blocks:
            raise ValueError(f"the loop cannot reach the blocks on {self._layout.device}")
        self._layout.check(block_ids)
        return np.array(block_ids, np.int64)[:, None]


def _judge(objects: Objects, tags: Sums, sums: Sums | None, *, settled: bool) -> list[bool]:
    found = np.frombuffer(objects.trailers, "<u8").reshape(*tags.shape, ENTRY_BYTES // 8)
    if sums is None:
        sums = found[..., 1]
    if found[..., 0].tobytes() == tags.tobytes() and found[..., 1].tobytes() == sums.tobytes():
        return [True] * len(tags)  # the usual case, in a fraction of the time
    right_sums = found[..., 1] == sums
    if settled:
        right_sums |= found[..., 1] == tags ^ np.uint64(ALL_BITS)
    right: list[bool] = ((found[..., 0] == tags) & right_sums).all(axis=1).tolist()
    return right


def _rows(slot: Slot, count: int) -> Numbers:
    if count > slot.rows.shape[0]:
        raise IndexError(f"{count} objects for a slot of {len(slot.rows)} rows")
    return np.array(slot.addresses[:count], np.int64)[:, None]

"""Moves the objects of one cache group with the loop of `copy_loop.py`, which copies and sums in one pass.

Model: `spec/models/RankTransfers.tla`.
A load into blocks writes before it knows that the bytes are right. So the caller must guard the
job meanwhile, and each block whose bytes turn out wrong is cleared here.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np

from kvledger.runtime.scratch import CACHE_LINE, MEMORY, Scratch, copy
from kvledger.worker.memory.checksum import ALL_BITS, ENTRY_BYTES, Checksum
from kvledger.worker.memory.copy_loop import (
    MALFORMED,
    PLAIN,
    STRIPE,
    CopyLoop,
    Numbers,
    Runs,
    Sums,
    Unpacking,
    Unusable,
    compiled_loop,
)
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.packing import Header, Packer, unpacking
from kvledger.worker.memory.staging import Slot

LONGEST_RUN = 4096
"""Longer stretches are cut, because the loop prefetches from run to run."""
PRIVATE_BYTES = 4 << 20
"""Packed objects wait in a thread's own memory for the loop. So many bytes are still in the processor's cache by then."""

_private = Scratch()


@dataclass(frozen=True, slots=True)
class Objects:
    """Objects in host memory, one row for each."""

    bases: Numbers
    """Where the object begins. If its parts lie in the objects of another tensor parallel size: a column for each part.
    There is also a column for each part if some are packed. A packed part has the address of its own bytes."""
    trailers: bytes
    """A copy of all their trailers, one after the other."""
    packed: Unpacking | None = None

    @classmethod
    def at(cls, addresses: Sequence[int], kv_bytes: int, trailer_bytes: int) -> "Objects":
        """Whole objects of this rank's own form."""
        trailers = b"".join([MEMORY[address + kv_bytes : address + kv_bytes + trailer_bytes] for address in addresses])
        return cls(np.array(addresses, np.int64)[:, None], trailers)


class OnePass:
    """Thread-safe. Each method takes the `keys` that the checksums start with, one for each object."""

    def __init__(self, loop: CopyLoop, layout: CacheLayout, in_blocks: Runs, in_object: Runs) -> None:
        self._loop = loop
        self._layout = layout
        self._in_blocks = in_blocks
        self._in_object = in_object
        self._blocks_fit = layout.device.type == "cpu" and in_blocks.are_aligned(1)
        self._header = Header(layout.parts, layout.object_bytes // layout.parts)
        self.packed_sizes = self._header.stored_sizes
        self._in_parts = cache(in_object.of_parts)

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

    def packer(self) -> Packer | Unusable:
        return Packer.of(self._in_object)

    def objects(self, addresses: Sequence[int], sizes: Sequence[int], checksum: Checksum) -> Objects:
        """Objects of this rank's own tensor parallel size. Each must be whole, or have one of the `packed_sizes`."""
        kv_bytes, header = self._layout.object_bytes, self._header
        is_packed = [size != kv_bytes + checksum.trailer_bytes for size in sizes]
        if not any(is_packed):
            return Objects.at(addresses, kv_bytes, checksum.trailer_bytes)
        before_trailer = bytes(header.trailer_at)
        headers = [
            MEMORY[at : at + header.size] if packed else before_trailer + MEMORY[at + kv_bytes : at + size]
            for at, size, packed in zip(addresses, sizes, is_packed, strict=True)
        ]
        begins, packed_sizes, trailers = header.parse(b"".join(headers), np.array(sizes))
        if not all(is_packed):
            is_plain = ~np.array(is_packed)
            begins[is_plain], packed_sizes[is_plain] = 0, PLAIN
        return Objects(np.array(addresses)[:, None] + begins, trailers.tobytes(), unpacking(packed_sizes))

    def private_rows(self, count: int) -> Iterator[tuple[slice, range]]:
        """Divides so many objects into portions, and gives each object a place in this thread's memory.

        Each portion uses the same places.
        """
        pitch = self._layout.object_bytes + ENTRY_BYTES * self._layout.parts
        pitch += -pitch % CACHE_LINE
        most = max(1, PRIVATE_BYTES // self._layout.object_bytes)
        begin = _private.of(most * pitch)[0]
        for first in range(0, count, most):
            yield slice(first, first + most), range(begin, begin + min(most, count - first) * pitch, pitch)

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

    def load_rows(
        self, objects: Objects, rows: Sequence[int], checksum: Checksum, keys: Sequence[str], *, settled: bool
    ) -> list[bool]:
        """Copy the objects' KV to the addresses of these staging rows. Returns for each row whether it is right."""
        return self._copy(objects, self._in_object, np.array(rows, np.int64)[:, None], checksum, keys, settled=settled)

    def check_rows(
        self, rows: Sequence[int], sizes: Sequence[int], checksum: Checksum, keys: Sequence[str], *, settled: bool
    ) -> list[bool]:
        """For the object in each of these staging rows, whether it is right. A right row then begins with its plain KV."""
        if not any(size < self._layout.object_bytes + checksum.trailer_bytes for size in sizes):
            return self.check(self.objects(rows, sizes, checksum), checksum, keys, settled=settled)
        right: list[bool] = []
        for some, places in self.private_rows(len(rows)):
            for one in zip(places, rows[some], sizes[some], strict=True):
                copy(*one)
            objects = self.objects(places, sizes[some], checksum)
            right += self.load_rows(objects, rows[some], checksum, keys[some], settled=settled)
        return right

    def check(self, objects: Objects, checksum: Checksum, keys: Sequence[str], *, settled: bool) -> list[bool]:
        """For each object, whether it is right. The objects must lie in the rank's own rows."""
        if not checksum.trailer_bytes:
            return [settled] * len(keys)
        tags = self._tags(checksum, keys)
        sums = self._loop.sum(self._in_object, objects.bases, tags, objects.packed) if checksum.has_sums else None
        return _judge(objects, tags, sums, settled=settled)

    def check_and_sign(self, row: int, size: int, checksum: Checksum, key: str, *, settled: bool) -> bool:
        """Whether the packed object in this staging row is right. If its writer has taken no sums, it gets them now."""
        objects, tags = self.objects([row], [size], checksum), self._tags(checksum, [key])
        sums = self._loop.sum(self._in_object, objects.bases, tags, objects.packed) if checksum.has_sums else None
        (is_right,) = _judge(objects, tags, sums, settled=settled)
        if is_right and sums is not None:
            trailer = np.stack([tags, sums], axis=-1).astype("<u8").tobytes()
            MEMORY[row + self._header.trailer_at : row + self._header.size] = trailer
        return is_right

    def unpack_parts(self, bases: Numbers, sizes: Numbers, first: int, row: int) -> bool:
        """Unpack these parts to their places in a staging row, from its part `first` on. False if one is malformed."""
        runs, packed = self._in_parts(first, len(sizes)), unpacking(sizes[None].copy())
        seeds = np.zeros(packed.sizes.shape, np.uint64)
        self._loop.copy(runs, bases[None], runs, np.array([[row]]), seeds, sums=False, packed=packed)
        return MALFORMED not in packed.sizes

    def _copy(
        self, objects: Objects, target: Runs, bases: Numbers, checksum: Checksum, keys: Sequence[str], *, settled: bool
    ) -> list[bool]:
        tags, source = self._tags(checksum, keys), (self._in_object, objects.bases)
        sums = self._loop.copy(*source, target, bases, tags, sums=checksum.has_sums, packed=objects.packed)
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
    is_whole = True if objects.packed is None else objects.packed.sizes != MALFORMED
    if np.all(is_whole) and found[..., 0].tobytes() == tags.tobytes() and found[..., 1].tobytes() == sums.tobytes():
        return [True] * len(tags)  # the usual case, in a fraction of the time
    right_sums = found[..., 1] == sums
    if settled:
        right_sums |= found[..., 1] == tags ^ np.uint64(ALL_BITS)
    right: list[bool] = ((found[..., 0] == tags) & right_sums & is_whole).all(axis=1).tolist()
    return right


def _rows(slot: Slot, count: int) -> Numbers:
    if count > slot.rows.shape[0]:
        raise IndexError(f"{count} objects for a slot of {len(slot.rows)} rows")
    return np.array(slot.addresses[:count], np.int64)[:, None]

"""Finds this rank's heads in the objects of another tensor parallel size, and says where each range of their bytes goes."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvledger.keys import Piece
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.transfer.batch import Batch
from kvledger.worker.transfer.objects import ObjectGroup, RankObjects

HeadRanges = Callable[[Piece, int], Sequence[tuple[int, int, int]]]
"""Where heads go. Takes some heads, and the number of heads in their object. Returns address, size and offset in the object for
each range of their bytes."""


class Range(NamedTuple):
    """`size` bytes from `offset` on in the object `key` go to `address`."""

    key: str
    address: int
    size: int
    offset: int


def head_bytes(objects: RankObjects, group: ObjectGroup) -> int:
    """The KV of one head in one block."""
    return group.layout.object_bytes // objects.heads.per_shard


def source_bytes(objects: RankObjects, group: ObjectGroup, width: int) -> int:
    """The size of an object that has `width` heads."""
    entry_bytes = ENTRY_BYTES if group.checksum.trailer_bytes else 0
    return width * (head_bytes(objects, group) + entry_bytes)


def ranges_into_row(objects: RankObjects, batch: Batch, row: int) -> list[Range]:
    """These ranges make a whole object of this rank in the staging row."""
    layout, address, size = batch.group.layout, batch.address(row), head_bytes(objects, batch.group)

    def place(piece: Piece, width: int) -> Sequence[tuple[int, int, int]]:
        if isinstance(layout, HeadsByLayer):
            return layout.staged_ranges(address, piece, width)
        return [(address + piece.at * size, piece.heads * size, piece.skip * size)]

    return _ranges(objects, batch, row, place, trailer_address=address + layout.object_bytes)


def ranges_into_block(objects: RankObjects, batch: Batch, row: int) -> list[Range]:
    """Direct transfers: the KV goes into the block, and only the trailer goes into the staging row."""
    layout, job = batch.group.layout, batch.run.job
    if not isinstance(layout, HeadsByLayer):
        raise TypeError(f"job {job.job_id} names shards, and {layout.describe()} has no known place for heads")
    block_id = job.block_ids[batch.positions[row]]

    def place(piece: Piece, width: int) -> Sequence[tuple[int, int, int]]:
        return layout.ranges(block_id, piece, width)

    return _ranges(objects, batch, row, place, trailer_address=batch.address(row))


def _ranges(objects: RankObjects, batch: Batch, row: int, place: HeadRanges, trailer_address: int) -> list[Range]:
    ranges = []
    for key, piece, width in objects.sources(batch.run.job, batch.positions[row]):
        ranges += [Range(key, *where) for where in place(piece, width)]
        if batch.group.checksum.trailer_bytes:
            offset = width * head_bytes(objects, batch.group) + piece.skip * ENTRY_BYTES
            ranges.append(Range(key, trailer_address + piece.at * ENTRY_BYTES, piece.heads * ENTRY_BYTES, offset))
    return ranges

"""Finds this rank's heads in the objects of another tensor parallel size, and says where each range of their bytes goes."""

from collections.abc import Callable, Sequence
from functools import partial

from kvledger.keys import Piece
from kvledger.mooncake.ssd_parts import Part
from kvledger.protocol import Job
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.transfer.objects import Named, ObjectGroup, RankObjects, Sources

HeadRanges = Callable[[Piece, int], Sequence[tuple[int, int, int]]]
"""Where heads go. Takes some heads, and the number of heads in their object. Returns address, size and offset in the object for
each range of their bytes."""


def head_bytes(objects: RankObjects, group: ObjectGroup) -> int:
    """The KV of one head in one block."""
    return group.layout.object_bytes // objects.heads.per_shard


def source_bytes(objects: RankObjects, group: ObjectGroup, width: int) -> int:
    """The size of an object that has `width` heads."""
    entry_bytes = ENTRY_BYTES if group.checksum.trailer_bytes else 0
    return width * (head_bytes(objects, group) + entry_bytes)


def ranges_into_row(objects: RankObjects, blocks: Named, group: ObjectGroup, position: int, address: int) -> list[Part]:
    """These ranges make a whole object of this rank in the row at `address`."""
    layout = group.layout
    size = head_bytes(objects, group)

    def place(piece: Piece, width: int) -> Sequence[tuple[int, int, int]]:
        if isinstance(layout, HeadsByLayer):
            return layout.staged_ranges(address, piece, width)
        return [(address + piece.at * size, piece.heads * size, piece.skip * size)]

    return _ranges(objects, group, objects.sources(blocks, position), place, address + layout.object_bytes)


def ranges_into_block(objects: RankObjects, job: Job, group: ObjectGroup, position: int, address: int) -> list[Part]:
    """Direct transfers: the KV goes into the block, and only the trailer goes into the staging row."""
    layout = group.layout
    if not isinstance(layout, HeadsByLayer):
        raise TypeError(f"job {job.job_id} names shards, and {layout.describe()} has no known place for heads")
    place = partial(layout.ranges, job.block_ids[position])
    return _ranges(objects, group, objects.sources(job, position), place, address)


def _ranges(
    objects: RankObjects, group: ObjectGroup, sources: Sources, place: HeadRanges, trailer_address: int
) -> list[Part]:
    ranges = []
    for key, piece, width in sources:
        whole = source_bytes(objects, group, width)
        ranges += [Part(key, *where, whole) for where in place(piece, width)]
        if group.checksum.trailer_bytes:
            offset = width * head_bytes(objects, group) + piece.skip * ENTRY_BYTES
            ranges.append(Part(key, trailer_address + piece.at * ENTRY_BYTES, piece.heads * ENTRY_BYTES, offset, whole))
    return ranges

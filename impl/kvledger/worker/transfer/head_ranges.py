"""Finds this rank's heads in the objects of another tensor parallel size, and says where each range of their bytes goes."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np

from kvledger.cipher import Range
from kvledger.keys import Piece
from kvledger.mooncake.ssd_parts import Part
from kvledger.protocol import Job
from kvledger.runtime.scratch import MEMORY, Scratch, copy
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.copy_loop import MALFORMED
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.memory.pack_loop import OVERREAD_BYTES
from kvledger.worker.memory.packing import Header
from kvledger.worker.transfer.objects import Named, ObjectGroup, RankObjects, Sources

HeadRanges = Callable[[Piece, int], Sequence[tuple[int, int, int]]]
"""Where heads go. Takes some heads, and the number of heads in their object. Returns address, size and offset in the object for
each range of their bytes."""

_packed = Scratch()


class Readable(Protocol):
    """Whole objects of which any range can be read at once."""

    def size_of(self, key: str) -> int:
        """0 if the object is not there."""

    def read_ranges(self, key: str, whole: int, ranges: Sequence[Range]) -> int:
        """How many bytes were copied. The object has `whole` bytes."""


class Fetched(NamedTuple):
    """Objects in this process's own memory: the address and the size of each."""

    places: dict[str, tuple[int, int]]

    def size_of(self, key: str) -> int:
        return self.places[key][1]

    def read_ranges(self, key: str, whole: int, ranges: Sequence[Range]) -> int:
        del whole
        for target, size, offset in ranges:
            copy(target, self.places[key][0] + offset, size)
        return sum(size for _, size, _ in ranges)


def head_bytes(objects: RankObjects, group: ObjectGroup) -> int:
    """The KV of one head in one block."""
    return group.layout.object_bytes // objects.heads.per_shard


def source_bytes(objects: RankObjects, group: ObjectGroup, width: int) -> int:
    """The size of an object that has `width` heads."""
    entry_bytes = ENTRY_BYTES if group.checksum.trailer_bytes else 0
    return width * (head_bytes(objects, group) + entry_bytes)


def collect_heads(
    objects: RankObjects, blocks: Named, group: ObjectGroup, position: int, stored: Readable, row: int
) -> bool:
    """Make a whole object of this rank at the address `row`. False if an object that has its heads is missing or malformed."""
    for source in objects.sources(blocks, position):
        key, piece, width = source
        whole, header = stored.size_of(key), Header(width, head_bytes(objects, group))
        if whole == source_bytes(objects, group, width):
            ranges = [(one.address, one.size, one.offset) for one in _into_row(objects, group, iter([source]), row)]
            has_arrived = stored.read_ranges(key, whole, ranges) > 0
        else:
            is_packed = group.may_be_packed and whole in header.stored_sizes
            has_arrived = is_packed and _unpack_heads(
                group, partial(stored.read_ranges, key, whole), whole, header, piece, row
            )
        if not has_arrived:
            return False
    return True


def _unpack_heads(
    group: ObjectGroup, read: Callable[[Sequence[Range]], int], whole: int, header: Header, piece: Piece, row: int
) -> bool:
    """Only the header and the bytes of these heads are read."""
    private, memory = _packed.of(whole)
    if not read([(private, header.size, 0)]):
        return False
    mine = slice(piece.skip, piece.skip + piece.heads)
    (begins,), (sizes,), (trailer,) = header.parse(bytes(memory[: header.size]), np.array([whole]))
    first, size = int(begins[piece.skip]), int(sizes[mine].sum()) + OVERREAD_BYTES
    if MALFORMED in sizes or not read([(private + first, size, first)]):
        return False
    entries = row + group.layout.object_bytes + piece.at * ENTRY_BYTES
    MEMORY[entries : entries + piece.heads * ENTRY_BYTES] = trailer.reshape(-1, ENTRY_BYTES)[mine].tobytes()
    return group.unpacker.unpack_parts(private + begins[mine], sizes[mine], piece.at, row)


def ranges_into_row(objects: RankObjects, blocks: Named, group: ObjectGroup, position: int, address: int) -> list[Part]:
    """These ranges of plain objects make a whole object of this rank in the row at `address`."""
    return _into_row(objects, group, objects.sources(blocks, position), address)


def _into_row(objects: RankObjects, group: ObjectGroup, sources: Sources, address: int) -> list[Part]:
    layout = group.layout
    size = head_bytes(objects, group)

    def place(piece: Piece, width: int) -> Sequence[tuple[int, int, int]]:
        if isinstance(layout, HeadsByLayer):
            return layout.staged_ranges(address, piece, width)
        return [(address + piece.at * size, piece.heads * size, piece.skip * size)]

    return _ranges(objects, group, sources, place, address + layout.object_bytes)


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

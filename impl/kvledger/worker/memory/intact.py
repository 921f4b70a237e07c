"""Checks a plain object of any model by its trailer. An engine knows an object's size and its heads; this code finds them out."""

from collections.abc import Iterator
from functools import partial

import numpy as np
import zstandard

from kvledger.keys import CHECKED, COMPRESSED, FORMATS, PACKED, parse_key
from kvledger.runtime.scratch import Row
from kvledger.worker.memory.checksum import ENTRY_BYTES, KeyedChecksum
from kvledger.worker.memory.packing import plain_object
from kvledger.worker.memory.zstd_objects import decompress

MOST_PARTS = 256
MOST_PLANES = 4096
"""In the byte order of direct transfers, an object has a plane for each layer and kernel block, and each plane has all heads."""


class IntactCheck:
    """Objects in a row are mostly alike, so the last object's numbers of parts and of planes are tried first."""

    def __init__(self) -> None:
        self._parts = self._planes = 1

    def __call__(self, key: str, stored: Row) -> bool:
        """True for formats 0 and 1, which cannot be checked. False, too, if the heads lie in planes of different sizes."""
        number = FORMATS[key.partition("@")[0]]
        if number not in (CHECKED, COMPRESSED, PACKED):
            return True
        # A whole object comes last, because only a search through all numbers of parts shows that an object is not whole.
        if number == PACKED and (plain := plain_object(stored)) is not None and self._is_proved(key, plain):
            return True
        if number == COMPRESSED and any(self._is_proved(key, row) for row in _decompressed(stored)):
            return True
        return self._is_proved(key, stored)

    def _is_proved(self, object_key: str, row: Row) -> bool:
        shard, key = parse_key(object_key).shard, _block_key(object_key)
        for parts in _with_first(self._parts, min(MOST_PARTS, (len(row) - 1) // ENTRY_BYTES)):
            checksum = KeyedChecksum(range(shard * parts, (shard + 1) * parts))
            if checksum.without_sums().proves(row, key):
                self._parts = parts
                return _has_no_sums(checksum, key, row) or self._has_right_sums(checksum, parts, key, row)
        return False

    def _has_right_sums(self, checksum: KeyedChecksum, parts: int, key: str, row: Row) -> bool:
        kv_bytes = len(row) - checksum.trailer_bytes
        for planes in _with_first(self._planes, MOST_PLANES if parts > 1 else 1):
            if kv_bytes % (planes * parts) == 0 and checksum.of_scattered_heads(
                partial(_heads_of, planes=planes, parts=parts)
            ).proves(row, key):
                self._planes = planes
                return True
        return False


def _with_first(likely: int, most: int) -> Iterator[int]:
    """Each number from 1 to `most`, beginning with the likely one."""
    if likely <= most:
        yield likely
    yield from (number for number in range(1, most + 1) if number != likely)


def _block_key(object_key: str) -> str:
    """The key that the tags are made of. It is the same for all shards (`RankObjects.block_keys`)."""
    start, shard, group, block = object_key.rsplit("@", 3)
    return "@".join([start, "r0of1" if "of" in shard else "r0", group, block])


def _has_no_sums(checksum: KeyedChecksum, key: str, row: Row) -> bool:
    """Whether a direct transfer has written the object. No engine could check more than its tags."""
    trailer = np.empty(checksum.trailer_bytes, np.uint8)
    checksum.sign(trailer, key)
    return np.array_equal(trailer, row[-len(trailer) :])


def _heads_of(kv: Row, *, planes: int, parts: int) -> Row:
    return np.ascontiguousarray(kv.reshape(planes, parts, -1).swapaxes(0, 1)).reshape(parts, -1)


def _decompressed(stored: Row) -> Iterator[Row]:
    """The objects that these bytes may be a compressed form of. The frame begins behind the first half of the object."""
    data, half = stored.tobytes(), len(stored) // 2
    while (half := data.find(zstandard.FRAME_HEADER, half + 1)) > 0:
        row = np.empty(2 * half, np.uint8)
        row[: len(stored)] = stored
        if decompress(row, len(stored)):
            yield row

"""Writes and checks the *trailer* after an object's KV, which proves that the store returned the right object, unchanged.

Format 2 has 16 bytes for each part of the object that an engine of another tensor parallel size may read alone (a head):
- the *tag*: XXH3-64 of the block's key, seeded with the number of the part within the whole block;
- the *sum*: XXH3-64 of the part's bytes, seeded with the tag. A direct transfer never has the bytes in host memory, so it writes
  the inverted tag in place of the sum, and compares only the tag. So does a rank whose cipher proves the bytes already.
Format 0 has no trailer. Format 1 has no trailer, or with `integrity: crc32c` a CRC of the bytes alone. Model: `DmaAnything`.

XXH3 was chosen for its speed. Mooncake's own optional checksum is far too slow to be the default.
"""

import copy
import importlib
import struct
from collections.abc import Callable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64_intdigest as xxh3

from kvledger.errors import ConfigError
from kvledger.keys import RETIRED, UNCHECKED, KeySpace
from kvledger.runtime.scratch import Row

if TYPE_CHECKING:  # `kvledger secret adopt` checks objects without torch
    import torch

ALL_BITS = (1 << 64) - 1
ENTRY_BYTES = 16
"""The size of a trailer's entry for one part. This size also keeps staging rows aligned for copies in wide words."""


class Checksum:
    """The interface of all checksums. This base class stands for the formats without a trailer, and accepts every object.

    `rows` are uint8, with one row for each key. A row has the KV and the trailer, or for a direct transfer the trailer
    alone.
    """

    trailer_bytes = 0
    can_prove = False
    """Whether `proves` can be true."""
    heads_of: Callable[[Any], Any] | None = None
    has_sums = True

    def without_sums(self) -> "Checksum":
        """The same checksum for objects that only ever travel encrypted. It neither writes nor compares a sum of the bytes."""
        other = copy.copy(self)
        other.has_sums = False
        return other

    def of_scattered_heads(self, heads_of: Callable[[Any], Any]) -> "Checksum":
        """The same checksum for objects in which a head is not one piece. `heads_of` collects the heads of one object."""
        other = copy.copy(self)
        other.heads_of = heads_of
        return other

    def write(self, rows: "torch.Tensor", keys: Sequence[str]) -> None:
        """Fill in the trailer of each row."""
        for row, key in zip(rows.numpy(), keys, strict=True):
            self.sign(row, key)

    def wrong(self, rows: "torch.Tensor", keys: Sequence[str]) -> list[int]:
        """`DmaAnything`: the rows that do not hold what was stored under their key."""
        pairs = zip(rows.numpy(), keys, strict=True)
        return [index for index, (row, key) in enumerate(pairs) if not self._accepts(row, key)]

    def sign(self, row: Row, key: str) -> None:
        """Fill in the trailer of one row."""

    def tags(self, key: str) -> list[int]:
        """The tag of each part. Empty for a format without tags."""
        return self.all_tags([key])

    def all_tags(self, keys: Sequence[str]) -> list[int]:
        """The tags of one key after the other."""
        del keys
        return []

    def proves(self, row: Row, key: str) -> bool:
        """Whether the row has the right sum of its bytes. The tag alone, as a direct transfer writes it, is not enough."""
        del row, key
        return False

    def _accepts(self, row: Row, key: str) -> bool:
        del row, key
        return True


class KeyedChecksum(Checksum):
    """The checksum of format 2. It covers the key as well as the bytes, so it also catches the intact object of another key.

    `parts` are the numbers of the block's parts that these objects hold.
    """

    can_prove = True

    def __init__(self, parts: range) -> None:
        self._parts = parts
        self._entries = struct.Struct(f"<{2 * len(parts)}Q")
        self.trailer_bytes = ENTRY_BYTES * len(parts)

    def sign(self, row: Row, key: str) -> None:
        kv, tags = row[: -self.trailer_bytes], self.tags(key)
        sums = self._sums(kv, tags) if len(kv) and self.has_sums else [tag ^ ALL_BITS for tag in tags]
        self._entries.pack_into(row.data, len(kv), *chain.from_iterable(zip(tags, sums, strict=True)))

    def proves(self, row: Row, key: str) -> bool:
        kv, tags, (found_tags, found_sums) = row[: -self.trailer_bytes], self.tags(key), self._found(row)
        return len(kv) > 0 and found_tags == tags and (not self.has_sums or found_sums == self._sums(kv, tags))

    def _accepts(self, row: Row, key: str) -> bool:
        kv, tags, (found_tags, found_sums) = row[: -self.trailer_bytes], self.tags(key), self._found(row)
        if found_tags != tags or not (len(kv) and self.has_sums):
            return found_tags == tags
        entries = zip(found_sums, self._sums(kv, tags), tags, strict=True)
        return all(found in (right, tag ^ ALL_BITS) for found, right, tag in entries)

    def _found(self, row: Row) -> tuple[list[int], list[int]]:
        entries = list(self._entries.unpack_from(row.data, len(row) - self.trailer_bytes))
        return entries[0::2], entries[1::2]

    def all_tags(self, keys: Sequence[str]) -> list[int]:
        return [xxh3(key, part) for key in map(str.encode, keys) for part in self._parts]

    def _sums(self, kv: Row, tags: list[int]) -> list[int]:
        return list(map(xxh3, self.heads_of(kv) if self.heads_of else kv.reshape(len(tags), -1), tags))


class Crc32c(Checksum):
    """The checksum of format 1 with `integrity: crc32c`, which covers only the bytes. Such objects are read, but never written."""

    trailer_bytes = ENTRY_BYTES

    def __init__(self) -> None:
        try:
            self._crc32c = importlib.import_module("crc32c").crc32c
        except ImportError as e:
            remedy = "pip install 'kvledger[integrity]', or remove this setting: checksums are on by default"
            raise ConfigError(field="integrity", value="crc32c", remedy=remedy) from e

    def _accepts(self, row: Row, key: str) -> bool:
        del key
        return bool(self._crc32c(row[:-ENTRY_BYTES].data) == row[-ENTRY_BYTES:].view("<u4")[0])


def make_checksum(keys: KeySpace, shard: int, integrity: str) -> Checksum:
    """The checksum of one shard's objects in this key space. Raises ConfigError if its library is missing."""
    if keys.format in (UNCHECKED, RETIRED):
        return Crc32c() if integrity == "crc32c" else Checksum()
    parts = keys.heads.per_shard if keys.heads is not None else 1
    checksum = KeyedChecksum(range(shard * parts, (shard + 1) * parts))
    return checksum.without_sums() if keys.secrets else checksum

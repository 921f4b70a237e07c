"""The trailer behind an object's KV. The trailer proves that the store returned the right object, unchanged.

Format 2 has 16 bytes for each part of the object that an engine of another tensor parallel size may read alone (a head):
- the *tag*: XXH3-64 of the block's key, seeded with the number of the part within the whole block;
- the *sum*: XXH3-64 of the part's bytes, seeded with the tag. A direct transfer never has the bytes in host memory, so it writes
  the inverted tag in place of the sum, and compares only the tag.
Format 0 has no trailer. Format 1 has no trailer, or with `integrity: crc32c` a CRC of the bytes alone. Model: `DmaAnything`.
"""

import copy
import importlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from xxhash import xxh3_64_intdigest as xxh3

from kvledger.errors import ConfigError
from kvledger.keys import RETIRED, UNCHECKED, KeySpace

ENTRY_BYTES = 16
"""Of a trailer, for one part. This size also keeps staging rows aligned for copies in wide words."""


class Checksum:
    """No trailer. `rows` are uint8, one row per key: KV and trailer, or in direct mode the trailer alone."""

    trailer_bytes = 0
    can_prove = False
    """Whether `proves` can be true."""
    heads_of: Callable[[Any], Any] | None = None

    def of_scattered_heads(self, heads_of: Callable[[Any], Any]) -> "Checksum":
        """The same checksum for objects in which a head is not one piece. `heads_of` collects the heads of one object."""
        other = copy.copy(self)
        other.heads_of = heads_of
        return other

    def write(self, rows: torch.Tensor, keys: Sequence[str]) -> None:
        """Fill in the trailer of each row."""

    def wrong(self, rows: torch.Tensor, keys: Sequence[str]) -> list[int]:
        """`DmaAnything`: the rows that do not hold what was stored under their key."""
        del rows, keys
        return []

    def proves(self, rows: torch.Tensor, keys: Sequence[str]) -> bool:
        """Whether each row has the right sum of its bytes. The tag alone, as a direct transfer writes it, is not enough."""
        del rows, keys
        return False


class KeyedChecksum(Checksum):
    """Format 2, for objects that hold these `parts` of a block."""

    can_prove = True

    def __init__(self, parts: range) -> None:
        self._parts = parts
        self.trailer_bytes = ENTRY_BYTES * len(parts)

    def write(self, rows: torch.Tensor, keys: Sequence[str]) -> None:
        kv, trailers = self._split(rows)
        tags = trailers[:, 0::2] = self._tags(keys)
        trailers[:, 1::2] = self._sums(kv, tags) if kv.size else ~tags

    def wrong(self, rows: torch.Tensor, keys: Sequence[str]) -> list[int]:
        if not keys:
            return []
        kv, trailers = self._split(rows)
        tags, sums = self._tags(keys), trailers[:, 1::2]
        right = trailers[:, 0::2] == tags
        if kv.size:
            right &= (sums == self._sums(kv, tags)) | (sums == ~tags)
        return [int(row) for row in np.flatnonzero(~right.all(axis=1))]

    def proves(self, rows: torch.Tensor, keys: Sequence[str]) -> bool:
        kv, trailers = self._split(rows)
        tags = self._tags(keys)
        return bool(kv.size and (trailers[:, 0::2] == tags).all() and (trailers[:, 1::2] == self._sums(kv, tags)).all())

    def _split(self, rows: torch.Tensor) -> tuple[Any, Any]:
        array = rows.numpy()
        return array[:, : -self.trailer_bytes], array[:, -self.trailer_bytes :].view("<u8")

    def _tags(self, keys: Sequence[str]) -> Any:
        return np.array([[xxh3(key, part) for part in self._parts] for key in map(str.encode, keys)], dtype=np.uint64)

    def _sums(self, kv: Any, tags: Any) -> Any:
        heads = map(self.heads_of, kv) if self.heads_of else kv.reshape(*tags.shape, -1)
        rows = zip(heads, tags.tolist(), strict=True)
        return np.array([list(map(xxh3, parts, seeds)) for parts, seeds in rows], dtype=np.uint64)


class Crc32c(Checksum):
    """Format 1 with `integrity: crc32c`. Such objects are only read."""

    trailer_bytes = ENTRY_BYTES

    def __init__(self) -> None:
        try:
            self._crc32c = importlib.import_module("crc32c").crc32c
        except ImportError as e:
            remedy = "pip install 'kvledger[integrity]', or remove this setting: checksums are on by default"
            raise ConfigError(field="integrity", value="crc32c", remedy=remedy) from e

    def wrong(self, rows: torch.Tensor, keys: Sequence[str]) -> list[int]:
        del keys
        pairs = ((row[:-ENTRY_BYTES], row[-ENTRY_BYTES:].view("<u4")[0]) for row in rows.numpy())
        return [i for i, (kv, crc) in enumerate(pairs) if self._crc32c(kv.data) != crc]


def make_checksum(keys: KeySpace, shard: int, integrity: str) -> Checksum:
    """The checksum of one shard's objects in this key space. Raises ConfigError if its library is missing."""
    if keys.format in (UNCHECKED, RETIRED):
        return Crc32c() if integrity == "crc32c" else Checksum()
    parts = keys.heads.per_shard if keys.heads is not None else 1
    return KeyedChecksum(range(shard * parts, (shard + 1) * parts))

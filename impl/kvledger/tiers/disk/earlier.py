"""The file `earlier`, which tells the tenantless files of earlier releases from the default tenant's own files.

Up to 0.8.0 all tenants wrote tenantless keys, and the default tenant still does. So before the default tenant writes its first
file into a disk tier, it lists the tenantless files that are there. Other tenants read only these. In a tier without the list,
all tenantless files are of earlier releases.
"""

import hashlib
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import Self

from kvledger.tiers.disk.layout import EARLIER


class Digests:
    """A set of file names. Each name takes 8 bytes, because a disk tier may have millions of files."""

    def __init__(self, in_order: "array[int]") -> None:
        self._numbers = in_order

    @classmethod
    def of(cls, names: Iterable[str]) -> Self:
        return cls(array("Q", sorted(map(_digest, names))))

    @classmethod
    def union(cls, parts: Iterable[Self]) -> Self:
        return cls(array("Q", sorted(chain.from_iterable(part._numbers for part in parts))))  # noqa: SLF001

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """A damaged list loses names, which costs only hits."""
        numbers = array("Q")
        numbers.frombytes(data[: len(data) - len(data) % numbers.itemsize])
        return cls(_little_endian(numbers))

    def to_bytes(self) -> bytes:
        return _little_endian(self._numbers[:]).tobytes()

    def __len__(self) -> int:
        return len(self._numbers)

    def __contains__(self, name: str) -> bool:
        return self._has(_digest(name))

    def __and__(self, other: Self) -> Self:
        return type(self)(array("Q", filter(other._has, self._numbers)))

    def _has(self, number: int) -> bool:
        index = bisect_left(self._numbers, number)
        return index < len(self._numbers) and self._numbers[index] == number


def read(top: str) -> Digests | None:
    """None if the disk tier has no list. Raises OSError."""
    try:
        return Digests.from_bytes(Path(top, EARLIER).read_bytes())
    except FileNotFoundError:
        return None


def _digest(name: str) -> int:
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "little")


def _little_endian(numbers: "array[int]") -> "array[int]":
    if sys.byteorder != "little":
        numbers.byteswap()
    return numbers

"""A checksum in every object, so that bytes that changed on their way or in the store are not taken for KV.

With `integrity: crc32c` an object has a trailer behind the bytes of its block. It is made right after the copy out of the
block, and compared right before the copy into one, so it covers slot, network and store. Staged transfers only: direct
ones never pass this process's memory.
"""

import importlib
from collections.abc import Callable
from typing import Any, Protocol

import torch

from kvledger.errors import ConfigError


class Checksum(Protocol):
    """What is done to rows of a slot, uint8 of shape (objects, object bytes and trailer)."""

    trailer_bytes: int

    def close(self, rows: torch.Tensor) -> None:
        """Write the trailer of each row."""

    def broken(self, rows: torch.Tensor) -> list[int]:
        """Rows whose trailer is not that of their bytes."""


class NoChecksum:
    """`integrity: off`: objects have no trailer."""

    trailer_bytes = 0

    def close(self, rows: torch.Tensor) -> None:
        """Nothing to write."""

    def broken(self, rows: torch.Tensor) -> list[int]:
        """Nothing to compare."""
        del rows
        return []


class Crc32c:
    """`integrity: crc32c`: four bytes of checksum, and as many zeros as keep rows aligned for copies in wide words."""

    trailer_bytes = 16

    def __init__(self, crc32c: Callable[[Any], int]) -> None:
        self._crc32c = crc32c

    def close(self, rows: torch.Tensor) -> None:
        """Write the trailer of each row."""
        for row in rows.numpy():
            row[-self.trailer_bytes :].view("<u4")[:] = (self._of(row), 0, 0, 0)

    def broken(self, rows: torch.Tensor) -> list[int]:
        """Rows whose trailer is not that of their bytes."""
        return [i for i, row in enumerate(rows.numpy()) if row[-self.trailer_bytes :].view("<u4")[0] != self._of(row)]

    def _of(self, row: Any) -> int:
        return self._crc32c(row[: -self.trailer_bytes].data)


def make_checksum(integrity: str) -> Checksum:
    """What the setting `integrity` asks for.

    Raises:
        ConfigError: the library for it is not installed.
    """
    if integrity == "off":
        return NoChecksum()
    try:
        library = importlib.import_module("crc32c")
    except ImportError as e:
        raise ConfigError(
            field="integrity", value=integrity, remedy="pip install 'kvledger[integrity]', or set integrity to 'off'"
        ) from e
    return Crc32c(library.crc32c)

"""Reads parts of objects from Mooncake's SSD tier, which returns only whole objects (contract S-20).

Mooncake's own buffer is fixed when a client joins, and the store may get its tier later. So these buffers are made on first use.
"""

import ctypes
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvledger.errors import StoreError
from kvledger.mooncake.buffers import Buffer, Buffers, registered
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, is_indeterminate, is_store_down
from kvledger.runtime.clock import running_time

REFUSED = frozenset({Code.INVALID_PARAMS, Code.NO_AVAILABLE_HANDLE})
"""What the tier answers to a range, for a client with and without a buffer of Mooncake."""


class Part(NamedTuple):
    """`size` bytes from `offset` on in the object `key` go to `address`. The object has `whole` bytes, if that is known."""

    key: str
    address: int
    size: int
    offset: int
    whole: int = 0


class PartReader:
    """The buffers of one client, of at most `max_bytes` together. Thread-safe."""

    def __init__(self, max_bytes: int, quarantine_s: float, clock: Callable[[], float] = running_time) -> None:
        self._bytes_left = max_bytes
        self._buffers = Buffers(quarantine_s, clock)
        self._growing = threading.Lock()

    def read(self, client: StoreClient, size_of: Callable[[str], int], parts: Sequence[Part]) -> list[int]:
        """The bytes that were read for each part, or its error code. Each object is read once."""
        by_key: dict[str, list[Part]] = {}
        for part in parts:
            by_key.setdefault(part.key, []).append(part)
        codes: dict[str, int] = {}
        code = 0
        for key, its_parts in by_key.items():
            if not is_indeterminate(code) and not is_store_down(code):  # else each further call may take seconds
                code = self._read_object(client, size_of(key), its_parts)
            codes[key] = code
        return [_answer(part, codes[part.key]) for part in parts]

    def _read_object(self, client: StoreClient, size: int, parts: list[Part]) -> int:
        if size <= 0:
            return size
        buffer = self.take(client, size)
        if buffer is None:
            return int(Code.NO_AVAILABLE_HANDLE)
        address = buffer.address
        code = int(Code.TRANSFER_FAIL)
        try:
            (code,) = client.get([parts[0].key], [[address]], [[size]])
            for part in parts:
                if _answer(part, code) > 0:
                    ctypes.memmove(part.address, address + part.offset, part.size)
        finally:
            self.give_back(buffer, code)
        return code

    def take(self, client: StoreClient, size: int) -> Buffer | None:
        with self._growing:
            if (buffer := self._buffers.take(size)) or size > self._bytes_left:
                return buffer
            try:
                buffer = self._buffers.add(registered(client, size))
            except StoreError:
                return None
            self._bytes_left -= size
            return buffer

    def quarantined_bytes(self) -> int:
        return self._buffers.quarantined_bytes()

    def give_back(self, buffer: Buffer, code: int) -> None:
        self._buffers.give_back(buffer, code)


def _answer(part: Part, of_object: int) -> int:
    """`of_object` is the size of the part's object, or an error code."""
    if of_object < 0:
        return of_object
    return part.size if part.offset + part.size <= of_object else int(Code.INVALID_PARAMS)

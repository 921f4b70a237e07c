"""Reads parts of objects from Mooncake's SSD tier, which returns only whole objects (contract S-20).

Mooncake's own buffer is fixed when a client joins, and the store may get its tier later. So these buffers are made on first use.
"""

import ctypes
import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvledger.errors import StoreError
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, is_indeterminate, is_store_down
from kvledger.runtime.clock import running_time

REFUSED = frozenset({Code.INVALID_PARAMS, Code.NO_AVAILABLE_HANDLE})
"""What the tier answers to a range, for a client with and without a buffer of Mooncake."""


class Part(NamedTuple):
    """`size` bytes from `offset` on in the object `key` go to `address`."""

    key: str
    address: int
    size: int
    offset: int


@dataclass(slots=True, eq=False)
class _Buffer:
    memory: ctypes.Array[ctypes.c_char]
    free_at: float = math.inf


_NEVER_FREED: set[_Buffer] = set()
"""A transfer that Mooncake has given up may write into its buffer even after the client's end."""


class PartReader:
    """The buffers of one client, of at most `max_bytes` together. Thread-safe."""

    def __init__(self, max_bytes: int, quarantine_s: float, clock: Callable[[], float] = running_time) -> None:
        self._bytes_left = max_bytes
        self._quarantine_s = quarantine_s
        self._clock = clock
        self._buffers: list[_Buffer] = []
        self._lock = threading.Lock()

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
        address = ctypes.addressof(buffer.memory)
        code = int(Code.TRANSFER_FAIL)
        try:
            (code,) = client.get([parts[0].key], [[address]], [[size]])
            for part in parts:
                if _answer(part, code) > 0:
                    ctypes.memmove(part.address, address + part.offset, part.size)
        finally:
            self.give_back(buffer, code)
        return code

    def take(self, client: StoreClient, size: int) -> _Buffer | None:
        with self._lock:
            for buffer in self._buffers:
                if buffer.free_at <= self._clock() and len(buffer.memory) >= size:
                    buffer.free_at = math.inf
                    return buffer
            if size > self._bytes_left:
                return None
            buffer = _Buffer(ctypes.create_string_buffer(size))
            try:
                client.register(ctypes.addressof(buffer.memory), size)
            except StoreError:
                return None
            self._bytes_left -= size
            self._buffers.append(buffer)
            return buffer

    def quarantined_bytes(self) -> int:
        return sum(len(buffer.memory) for buffer in self._buffers if self._clock() < buffer.free_at < math.inf)

    def give_back(self, buffer: _Buffer, code: int) -> None:
        if is_indeterminate(code):
            _NEVER_FREED.add(buffer)
            buffer.free_at = self._clock() + self._quarantine_s
        else:
            buffer.free_at = -math.inf


def _answer(part: Part, of_object: int) -> int:
    """`of_object` is the size of the part's object, or an error code."""
    if of_object < 0:
        return of_object
    return part.size if part.offset + part.size <= of_object else int(Code.INVALID_PARAMS)

"""Buffers for transfers that cannot use staging rows. They are made on first use, and then used again."""

import ctypes
import math
import mmap
import threading
from collections.abc import Callable
from dataclasses import dataclass

from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import is_indeterminate
from kvledger.runtime.clock import running_time


@dataclass(slots=True, eq=False)
class Buffer:
    """`owner` keeps the memory alive."""

    address: int
    size: int
    owner: object
    free_at: float = math.inf


_NEVER_FREED: set[Buffer] = set()
"""A transfer that Mooncake has given up may write into its buffer even after the client's end."""


def registered(client: StoreClient, size: int) -> Buffer:
    """A new buffer that the client knows. RDMA registers whole pages, so it shares none. Raises StoreError."""
    memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    client.register(address, size)
    return Buffer(address, size, memory)


class Buffers:
    """A pool of buffers. A buffer whose bytes may still move is left out for `quarantine_s`. Thread-safe."""

    def __init__(self, quarantine_s: float, clock: Callable[[], float] = running_time) -> None:
        self._quarantine_s = quarantine_s
        self._clock = clock
        self._buffers: list[Buffer] = []
        self._lock = threading.Lock()

    def take(self, size: int) -> Buffer | None:
        """The smallest free buffer with so many bytes. None means that the caller must `add` one."""
        with self._lock:
            now = self._clock()
            free = [buffer for buffer in self._buffers if buffer.free_at <= now and buffer.size >= size]
            if found := min(free, key=lambda buffer: buffer.size, default=None):
                found.free_at = math.inf
            return found

    def add(self, buffer: Buffer) -> Buffer:
        """The new buffer counts as taken."""
        with self._lock:
            self._buffers.append(buffer)
        return buffer

    def give_back(self, buffer: Buffer, code: int) -> None:
        """`code` is the worst answer of the call that has used the buffer."""
        if is_indeterminate(code):
            _NEVER_FREED.add(buffer)
            buffer.free_at = self._clock() + self._quarantine_s
        else:
            buffer.free_at = -math.inf

    def drop_free(self) -> list[Buffer]:
        """Take the free buffers out of the pool for good."""
        with self._lock:
            now = self._clock()
            free = [buffer for buffer in self._buffers if buffer.free_at <= now]
            self._buffers = [buffer for buffer in self._buffers if buffer not in free]
        return free

    def quarantined_bytes(self) -> int:
        return sum(buffer.size for buffer in self._buffers if self._clock() < buffer.free_at < math.inf)

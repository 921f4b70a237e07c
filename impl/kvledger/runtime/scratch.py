"""Host memory by its address, and working memory for each thread."""

import ctypes
import sys
import threading

import numpy as np
from numpy.typing import NDArray

Row = NDArray[np.uint8]

MEMORY = memoryview((ctypes.c_char * sys.maxsize).from_address(0)).cast("B")
"""A slice of this is a buffer at any address. Each other way to get one costs several times as much."""
CACHE_LINE = 64
QUICK_COPY_BYTES = 128 << 10
"""A copy of at most this size keeps the interpreter lock, because it takes less time than getting that lock back."""


class Scratch(threading.local):
    """Private memory that each thread reuses. New memory for each object would cost as much as the work on it."""

    def __init__(self) -> None:
        self._size = 0

    def of(self, size: int) -> tuple[int, memoryview]:
        """At least so many bytes, and their address. They last until the thread asks for more."""
        if self._size < size:
            memory = np.empty(size + CACHE_LINE, np.uint8)
            aligned = memory[-memory.ctypes.data % CACHE_LINE :]
            self._size, self._memory = size, (aligned.ctypes.data, aligned.data)
        return self._memory


def copy(target: int, source: int, size: int) -> None:
    if size <= QUICK_COPY_BYTES:
        MEMORY[target : target + size] = MEMORY[source : source + size]
    else:
        ctypes.memmove(target, source, size)

"""Reads object format 3, which `compression: zstd` wrote up to release 0.9.0.

Such an object has the even bytes of an object of format 2 as they are, and then one zstd frame of the odd bytes. An object that
would not shrink was stored as it is, and is known by its full size. The checksum is verified after decompression.
"""

import threading

import numpy as np
import zstandard

from kvledger.runtime.scratch import Row, Scratch

WINDOW_LOG = 17
"""A frame that asks for a larger window is refused, so damaged data cannot make the reader allocate much memory."""


class _Tools(threading.local):
    def __init__(self) -> None:
        self.decompressor = zstandard.ZstdDecompressor(max_window_size=1 << WINDOW_LOG)


_tools, _halves = _Tools(), Scratch()


def decompress(row: Row, size: int) -> bool:
    """Fill the row with the object in its first `size` bytes. False if they are no such object."""
    if size == len(row):
        return True
    if len(row) % 2 or not len(row) // 2 < size < len(row):
        return False
    even, odd = np.frombuffer(_halves.of(len(row))[1], np.uint8, len(row)).reshape(2, -1)
    try:
        if _tools.decompressor.stream_reader(row[len(even) : size].data).readinto(odd.data) != len(odd):
            return False
    except zstandard.ZstdError:
        return False
    even[:] = row[: len(even)]
    words = row.view("<u2")
    np.copyto(words, odd)
    words <<= 8
    words |= even
    return True

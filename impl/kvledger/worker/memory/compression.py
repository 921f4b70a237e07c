"""Object format 3: an object of format 2, compressed without loss in its staging row.

A compressed object has the even bytes as they are, and then one zstd frame of the odd bytes. In bf16 the odd bytes hold sign and
exponent, and only these compress well. An object that would not shrink is stored as it is, and is known by its full size.
The trailer is compressed with the KV, so the checksum is verified after unpacking and also covers this code.
"""

import threading

import numpy as np
import zstandard
from numpy.typing import NDArray

Row = NDArray[np.uint8]
WINDOW_LOG = 17
"""A frame that asks for a larger window is refused, so damaged data cannot make the reader allocate much memory."""


class _Tools(threading.local):
    """Coders and working memory of one thread. New memory for each object would cost more than zstd."""

    def __init__(self) -> None:
        # KV has hardly any repeats. With a tiny match table zstd only does its entropy coding, which is twice as fast.
        parameters = zstandard.ZstdCompressionParameters(
            strategy=zstandard.STRATEGY_FAST, hash_log=6, min_match=7, window_log=WINDOW_LOG, write_content_size=False
        )
        self.compressor = zstandard.ZstdCompressor(compression_params=parameters)
        self.decompressor = zstandard.ZstdDecompressor(max_window_size=1 << WINDOW_LOG)
        self._memory = np.empty(0, np.uint8)

    def halves(self, size: int) -> tuple[Row, Row]:
        if len(self._memory) < size:
            self._memory = np.empty(size, np.uint8)
        return self._memory[: size // 2], self._memory[size // 2 : size]


_tools = _Tools()


def pack(row: Row) -> int:
    """Compress the object that fills `row`. Returns how many bytes from the row's start are to be stored."""
    if len(row) % 2:
        return len(row)
    even, odd = _tools.halves(len(row))
    words = row.view("<u2")
    np.right_shift(words, 8, out=odd, casting="unsafe")
    frame = _tools.compressor.compress(odd.data)
    if len(frame) >= len(odd):
        return len(row)
    np.copyto(even, words, casting="unsafe")
    row[: len(even)] = even
    row[len(even) : len(even) + len(frame)] = np.frombuffer(frame, np.uint8)
    return len(even) + len(frame)


def unpack(row: Row, size: int) -> bool:
    """Undo `pack` for the first `size` bytes. False if they are no such object. Never makes more bytes than the row has."""
    if size == len(row):
        return True
    if len(row) % 2 or not len(row) // 2 < size < len(row):
        return False
    even, odd = _tools.halves(len(row))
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

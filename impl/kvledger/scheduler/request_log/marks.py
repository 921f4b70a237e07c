"""Marks recognise a text wherever it stands in a prompt. A block's id cannot, because it depends on all earlier tokens.

A rolling hash covers each window of 32 tokens, and a window with a small hash becomes a mark. So equal texts get equal marks.
The key decides the hash, so a reader cannot tell which windows a guessed text would choose.

This uses numpy although a compiled loop would be faster, because a mistake in such a loop would crash the scheduler.
"""

import functools
import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from kvledger.scheduler.request_log.format import MARK_EVERY, POSITION_BITS, WINDOW
from kvledger.scheduler.request_log.ids import Ids, random_bytes

TABLE_BITS = 10
"""The hash takes one random number for a token's low bits, and one for its high bits."""
DENSEST = 8
"""A text that repeats itself may have a mark in most windows. It gets at most one mark for so many tokens."""
PIECE_TOKENS = 8192
"""The arrays of a longer piece would not stay in the processor's cache."""
_TABLE_MASK = (1 << TABLE_BITS) - 1
_SMALL_HASH = np.uint64((1 << 64) // MARK_EVERY)

Windows = NDArray[np.uint64]
"""A row for each chosen window: its hash, and the position of its last token."""


def choose_windows(tokens: Sequence[int], first: int, key: bytes) -> Windows:
    """The windows that get a mark, among those that begin at `first` or later."""
    if len(tokens) - first < WINDOW:
        return np.empty((0, 2), np.uint64)
    pieces = []
    for first_end in range(first + WINDOW - 1, len(tokens), PIECE_TOKENS):
        begin = max(first, first_end - WINDOW)
        hashes = _rolling_hashes(tokens[begin : first_end + PIECE_TOKENS], key)
        overlap = first_end - begin
        ends = (hashes[overlap:] < _SMALL_HASH).nonzero()[0] + overlap
        ends = ends[hashes[ends] != hashes[ends - 1]]  # a run of one token says nothing, because all images have it
        pieces.append(np.array([hashes[ends], ends + begin], np.uint64).T)
    return np.concatenate(pieces)[: (len(tokens) - first) // DENSEST - 1]


def _rolling_hashes(tokens: Sequence[int], key: bytes) -> NDArray[np.uint64]:
    """For each token, the hash of the window that ends with it.

    A hash is the previous hash shifted by two bits, plus the token's random number. So a token has left the 64 bits after 32 steps.
    Joining neighbouring spans of 1, 2, 4, 8 and 16 tokens gives the same sums without a loop over the tokens.
    """
    packed = np.frombuffer(struct.Struct(f"{len(tokens)}n").pack(*tokens), np.intp)  # faster than numpy's conversion
    of_low, of_high = _tables(key)
    hashes = of_low.take(packed & _TABLE_MASK)
    hashes ^= of_high.take(packed >> TABLE_BITS & _TABLE_MASK)
    span = 1
    while span < WINDOW:
        hashes[span:] += hashes[:-span] << np.uint64(span * 64 // WINDOW)
        span *= 2
    return hashes


@functools.lru_cache(maxsize=2)
def _tables(key: bytes) -> list[NDArray[np.uint64]]:
    return np.split(np.frombuffer(random_bytes(key, 2 * 8 << TABLE_BITS), np.uint64), 2)


def marks_of(windows: Sequence[Windows], ids: Ids) -> list[bytes]:
    """`Prefill.marks` for each result of `choose_windows`."""
    if not windows:
        return []
    hashes, positions = np.concatenate(windows).T
    rounded = positions & np.uint64((1 << POSITION_BITS) - WINDOW)
    marks = ids.of_windows(hashes) << np.uint64(POSITION_BITS) | rounded
    data = marks.tobytes()
    ends = accumulate([len(rows) * marks.itemsize for rows in windows], initial=0)
    return [data[begin:end] for begin, end in pairwise(ends)]

"""Remembers which request has last had each id, within a fixed amount of memory."""

import numpy as np
from numpy.typing import NDArray

Numbers = NDArray[np.int64]

NOBODY = 0
LEAST_BITS = 22
MOST_BITS = 27
"""The table then takes 1 GiB."""
SPARE = 32
"""A table has so many slots for each id, as long as it may grow."""
_SPREAD = 0x61C8864680B583EB
_HALF = 32
_LOW_HALF = (1 << _HALF) - 1


class Seen:
    """A slot holds 32 bits of an id, and its holder. An id takes the slot of any other id, so very old ids get lost."""

    def __init__(self, expected_ids: int) -> None:
        self._bits = min(MOST_BITS, max(LEAST_BITS, (SPARE * expected_ids).bit_length()))
        self._slots = np.zeros(1 << self._bits, np.int64)

    def take_over(self, ids: Numbers, holders: Numbers) -> Numbers:
        """Give each id to its holder, in their order. Holders count from 1. Returns the earlier holder of each id, or `NOBODY`."""
        spread = ids * _SPREAD
        places = spread >> (64 - self._bits) & len(self._slots) - 1
        indexes = np.arange(len(ids))
        by_place = np.sort(places << _HALF | indexes)  # much faster than a stable `argsort`
        order = by_place & _LOW_HALF
        places = by_place >> _HALF
        entries = (spread << _HALF | holders)[order]

        # An entry finds the entry that came to its slot before it, in this call or earlier.
        found = self._slots[places]
        np.copyto(found[1:], entries[:-1], where=places[1:] == places[:-1])
        self._slots[places] = entries

        # A request that has an id twice is not its own earlier holder.
        if (is_repeated := found == entries).any():
            found = found[np.maximum.accumulate(np.where(is_repeated, 0, indexes))]
        earlier: Numbers = np.empty_like(found)
        earlier[order] = np.where(found >> _HALF == entries >> _HALF, found & _LOW_HALF, NOBODY)
        return earlier

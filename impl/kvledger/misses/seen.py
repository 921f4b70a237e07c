"""Remembers which request has last had each id, within a fixed amount of memory."""

import numpy as np
from numpy.typing import NDArray

NOBODY = 0
LEAST_BITS = 22
MOST_BITS = 27
"""The table then takes 1 GiB."""
SPARE = 64
"""A table has so many slots for each id, as long as it may grow."""
_SPREAD = np.uint64(0x9E3779B97F4A7C15)
_HALF = np.uint64(32)
_LARGEST_OWNER = np.uint64((1 << 32) - 1)


class Seen:
    """A slot holds 32 bits of an id, and its owner. An id takes the slot of any other id, so very old ids get lost."""

    def __init__(self, expected_ids: int) -> None:
        bits = min(MOST_BITS, max(LEAST_BITS, (SPARE * expected_ids).bit_length()))
        self._slots = np.zeros(1 << bits, np.uint64)
        self._shift = np.uint64(64 - bits)

    def take_over(self, ids: NDArray[np.uint64], owner: int) -> NDArray[np.uint64]:
        """Give the ids to this owner, a number from 1 on. Returns the earlier owner of each id, or `NOBODY`."""
        spread = ids * _SPREAD
        places = (spread >> self._shift).view(np.int64)
        checks = spread << _HALF
        owners = self._slots[places] ^ checks
        self._slots[places] = checks | np.uint64(owner)
        owners[owners > _LARGEST_OWNER] = NOBODY  # the slot has another id
        return owners

"""Finds the age at which the master evicts, which no metric tells. `ageing.py` says what an age is.

The engine leaves notes at random positions, which nobody uses, and asks for each note when its eviction seems due. A note that is
still there raises the estimate, and a note that is gone lowers it.
"""

import math
import os
from collections import deque

from kvledger.keys import KeySpace, Note
from kvledger.mooncake.master_metrics import Space
from kvledger.scheduler.conversations.notes import Notes

STEP = 1.1
NOTES = 16
"""About so many notes wait for their question."""


class EvictionAge:
    def __init__(self, notes: Notes, keys: KeySpace) -> None:
        self._notes = notes
        self._keys = keys
        self._estimate = math.inf
        self._waiting: deque[tuple[float, str]] = deque()
        """The bytes that were written before each note, and its key."""

    def measure(self, space: Space) -> float:
        """The estimate, which begins at the memory's size and never exceeds it. Raises StoreError."""
        waiting, capacity = self._waiting, space.capacity["memory"]
        self._estimate = min(self._estimate, capacity)
        if waiting and space.written < waiting[-1][0]:  # the master has restarted
            waiting.clear()
        while waiting and (age := space.written - waiting[0][0]) >= self._estimate:
            (is_there,) = self._notes.exist([waiting.popleft()[1]])
            self._estimate = min(age * STEP, capacity) if is_there else min(age / STEP, self._estimate)
        if not waiting or space.written - waiting[-1][0] > self._estimate / NOTES:
            (key,) = self._keys.note_keys(Note.PASSED, [os.urandom(32)], "")
            self._notes.write(key)
            waiting.append((space.written, key))
        return self._estimate

"""Removes superseded states from the store's memory, but only when that is nearly full.

Mooncake cannot move an object to the front of its eviction. So the states wait here, and go just before the master would evict.
No removal is forced: the master refuses it while a lookup, a load or a kept prefix holds a lease.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from kvledger.errors import StoreError
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.master_metrics import EVICTS_FROM, Space
from kvledger.scheduler.conversations.notes import Notes
from kvledger.times import LEASE_S, STORE_READ_EVERY_S

MOST_KEYS = 1 << 18
"""Above this the oldest states are forgotten here. The master's own eviction takes them."""
SHORTEST_PAUSE_S = 0.25


@dataclass(slots=True, eq=False)
class Superseded:
    """The objects of a state. They stay if somebody writes one of the notes `forks` meanwhile."""

    keys: list[str]
    forks: list[str]
    since: float
    not_before: float = 0.0


class Removals:
    """One thread uses this. `read_space` asks the master, and returns None if its figures are unknown."""

    def __init__(
        self, client: StoreClient, notes: Notes, read_space: Callable[[], Space | None], object_bytes: int
    ) -> None:
        self._client = client
        self._notes = notes
        self._read_space = read_space
        self._object_bytes = max(1, object_bytes)
        self._waiting: deque[Superseded] = deque()
        self._keys = 0
        self._evicted = math.inf
        self._look_at = 0.0

    @property
    def due_at(self) -> float:
        return self._look_at if self._waiting else math.inf

    def add(self, state: Superseded) -> None:
        self._waiting.append(state)
        self._keys += len(state.keys) + len(state.forks)
        while self._keys > MOST_KEYS:
            self._take()

    def _take(self) -> Superseded:
        state = self._waiting.popleft()
        self._keys -= len(state.keys) + len(state.forks)
        return state

    def make_room(self, now: float) -> int:
        """Remove the oldest states until the store has room. Returns the number of objects. Raises StoreError and OSError."""
        lacking, removed = self._lacking_bytes(now), 0
        for _ in range(len(self._waiting)):
            if removed * self._object_bytes >= lacking:
                break
            state = self._take()
            if now < state.not_before:
                self.add(state)
            elif not any(self._notes.exist(state.forks)):
                removed += self._remove(state, now)
        return removed

    def _lacking_bytes(self, now: float) -> float:
        """This also plans the next look: the fuller the store, the sooner."""
        self._look_at = now + STORE_READ_EVERY_S
        space = self._read_space()
        if space is None or space.used.get("disk"):  # a removal would also delete the copy on the SSD tier
            return 0.0
        capacity = space.capacity["memory"]
        lacking = space.used["memory"] - EVICTS_FROM * capacity
        if space.evicted > self._evicted:  # the master has a lower mark, or its free memory is in small pieces
            lacking = max(lacking, space.evicted - self._evicted)
        self._evicted = space.evicted
        self._look_at = now + max(SHORTEST_PAUSE_S, STORE_READ_EVERY_S * -lacking / capacity)
        return lacking

    def _remove(self, state: Superseded, now: float) -> int:
        codes = self._client.remove_unused(state.keys)
        state.keys = [key for key, code in zip(state.keys, codes, strict=True) if code == Code.OBJECT_HAS_LEASE]
        if state.keys:
            state.not_before = now + min(LEASE_S, now - state.since)
            self.add(state)
        if Code.RPC_FAIL in codes:  # a dead master would hold each further call for seconds
            raise StoreError("remove", int(Code.RPC_FAIL), "old states keep their place in the store; check its master")
        return codes.count(0)

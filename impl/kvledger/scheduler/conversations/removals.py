"""Removes superseded states from the store's memory, in the order of `ageing.py`.

Mooncake cannot let an object age faster. So the states wait here until they are old enough, and the memory is nearly full.
No removal is forced: the master refuses it while a lookup, a load or a kept prefix holds a lease.
"""

import heapq
import math
from collections.abc import Callable
from typing import NamedTuple

from kvledger.ageing import WriteHistory, goes_first
from kvledger.errors import StoreError
from kvledger.keys import KeySpace
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.master_metrics import EVICTS_FROM, Space
from kvledger.runtime.times import LEASE_S, STORE_READ_EVERY_S
from kvledger.scheduler.conversations.eviction_age import EvictionAge
from kvledger.scheduler.conversations.notes import Notes

MOST_KEYS = 1 << 18
"""Above this the oldest states are forgotten here. The master's own eviction takes them."""
SHORTEST_PAUSE_S = 0.25
QUIET_SHARE = 1 / 256
"""Only writes let a state age. So the pause doubles while less than this share of the memory is written in each pause."""


class Superseded(NamedTuple):
    """The objects of a state. They stay if a hit writes one of the notes `renewals` meanwhile."""

    used_at: float
    keys: list[str]
    renewals: list[str]
    since: float


class Removals:
    """One thread uses this. `read_space` asks the master, and returns None if its figures are unknown."""

    def __init__(
        self, client: StoreClient, keys: KeySpace, read_space: Callable[[], Space | None], object_bytes: int
    ) -> None:
        self._client = client
        self._notes = Notes(client, (), keys)
        self._read_space = read_space
        self._object_bytes = max(1, object_bytes)
        self._waiting: list[Superseded] = []  # a heap
        self._keys = 0
        self._history = WriteHistory()
        self._eviction_age = EvictionAge(self._notes, keys)
        self._evicted = math.inf
        self._earliest_at = 0.0
        self._quiet_until = 0.0
        self._pause_s = SHORTEST_PAUSE_S

    @property
    def due_at(self) -> float:
        return max(self._earliest_at, self._quiet_until) if self._waiting else math.inf

    def add(self, keys: list[str], notes: list[str], used_at: float, now: float) -> None:
        """A state with these keys is superseded. A hit on the state writes one of the `notes`. Raises StoreError."""
        renewals = [note for note, is_there in zip(notes, self._notes.exist(notes), strict=True) if not is_there]
        heapq.heappush(self._waiting, Superseded(used_at, keys, renewals, since=now))
        self._quiet_until = now  # a turn has just written
        self._keys += len(keys) + len(renewals)
        while self._keys > MOST_KEYS:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        state = heapq.heappop(self._waiting)
        self._keys -= len(state.keys) + len(state.renewals)

    def make_room(self, now: float) -> int:
        """Returns the number of removed objects. Raises StoreError."""
        self._earliest_at = now + STORE_READ_EVERY_S
        space = self._read_space()
        if space is None or space.used.get("disk"):  # a removal would also delete the copy on the SSD tier
            return 0
        self._history.add(now, space.written)
        lacking = self._lacking_bytes(space, now)
        if lacking <= 0:
            return 0
        oldest_age = self._eviction_age.measure(space)
        removed = 0
        while self._waiting and removed * self._object_bytes < lacking:
            state = self._waiting[0]
            if not goes_first(self._history.age(state.used_at), oldest_age):
                break
            codes = [] if any(self._notes.exist(state.renewals)) else self._remove(state)
            removed += codes.count(0)
            if Code.OBJECT_HAS_LEASE in codes and now < state.since + LEASE_S:  # a later lease shows a new use
                break
            self._drop_oldest()
        return removed

    def _lacking_bytes(self, space: Space, now: float) -> float:
        """This also plans the next look: the fuller and the busier the store, the sooner."""
        capacity = space.capacity["memory"]
        lacking = space.used["memory"] - EVICTS_FROM * capacity
        if space.evicted > self._evicted:  # the master has a lower mark, or its free memory is in small pieces
            lacking = max(lacking, space.evicted - self._evicted)
        self._evicted = space.evicted
        self._earliest_at = now + max(SHORTEST_PAUSE_S, STORE_READ_EVERY_S * -lacking / capacity)
        is_quiet = self._history.age(now - self._pause_s) < QUIET_SHARE * capacity
        self._pause_s = min(2 * self._pause_s, STORE_READ_EVERY_S) if is_quiet else SHORTEST_PAUSE_S
        self._quiet_until = now + self._pause_s
        return lacking

    def _remove(self, state: Superseded) -> list[int]:
        codes = self._client.remove_unused(state.keys)
        if Code.RPC_FAIL in codes:  # a dead master would hold each further call for seconds
            raise StoreError("remove", int(Code.RPC_FAIL), "old states keep their place in the store; check its master")
        return codes

"""The sweep, which removes expired objects from the store's memory and from the tiers.

Every engine and every store with `max_age_s` has a thread for each such place. A sweep looks at all keys, so the threads of a
fleet take turns: only the first one in each interval sweeps.

A sweep also removes the objects whose period has not begun yet. Their writer's clock was ahead, so they would stay too long.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable
from typing import Protocol

from kvledger.expiry import patterns, periods
from kvledger.expiry.clock import WRONG_CLOCK, DeadlineClock
from kvledger.keys import signal_key
from kvledger.labels import LAST_TIME, Label, label_in
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, describe
from kvledger.runtime.faults import Faults
from kvledger.tiers.interface import Tier

FAILED = "sweep failed"


class Place(Protocol):
    """Where a sweep removes objects. Its methods may raise OSError."""

    name: str

    def sweep(self, every_s: int, tolerance_s: int, now: float) -> bool:
        """Remove what has expired by `now`, unless it is another process's turn.

        Returns whether the place had something that is more than `tolerance_s` ahead of this host's clock.
        """


class InMemory(Place):
    """The store's memory. An object with a lease stays until a later sweep, because a load may still read it."""

    name = "the store's memory"

    def __init__(self, client: Callable[[], StoreClient]) -> None:
        self._client = client

    def sweep(self, every_s: int, tolerance_s: int, now: float) -> bool:
        client = self._client()
        begin = min(int(time.time()) // every_s * every_s, LAST_TIME - every_s)
        turn = signal_key("sweep", Label(begin=begin, deadline=begin + every_s))  # the next sweep removes it
        if client.put_empty(turn) == Code.OBJECT_ALREADY_EXISTS:
            return False
        _remove(client, patterns.expired(now))
        return _remove(client, patterns.begun_after(time.time() + tolerance_s)) > 0


def _remove(client: StoreClient, pattern: str) -> int:
    if (count := client.remove_matching(pattern)) < 0:
        raise OSError(describe(count))
    return count


class InTier(Place):
    """A tier. The sweep takes no lock: a copy that brings an object back lasts only until the next sweep."""

    def __init__(self, tier: Tier) -> None:
        self.name = f"{tier.setting} = {tier.place}"
        self._tier = tier

    def sweep(self, every_s: int, tolerance_s: int, now: float) -> bool:
        if not self._tier.is_writable:
            raise OSError("it is read-only")
        last, begun = self._tier.last_sweep(), int(time.time())
        if last // every_s == begun // every_s:
            return False
        self._tier.note_sweep(begun)
        is_ahead = last > begun + tolerance_s

        def must_go(key: str) -> bool:
            nonlocal is_ahead
            label = label_in(key)
            is_early = label.begin > time.time() + tolerance_s  # a new period may begin during a long scan
            is_ahead |= is_early
            return is_early or 0 < label.deadline <= now

        self._tier.clear(must_go)
        return is_ahead


class Sweeps:
    """The sweeps of one process. Each place has its own thread, so that a disk which hangs delays no other place."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._running: set[tuple[str, int]] = set()
        self._ended = threading.Event()

    def add(self, max_age_s: int | None, client: Callable[[], StoreClient] | None, tiers: Iterable[Tier]) -> None:
        """Sweep the memory and these tiers from now on, often enough for this limit. Without a limit, this does nothing."""
        if max_age_s is None:
            return
        for place in [*map(InTier, tiers), *([InMemory(client)] if client else [])]:
            if (place.name, max_age_s) not in self._running:
                self._running.add((place.name, max_age_s))
                threading.Thread(target=self._run, args=(place, max_age_s), name="kvledger-sweep", daemon=True).start()

    def _run(self, place: Place, max_age_s: int) -> None:
        clock = DeadlineClock(max_age_s, self._faults)
        while not self._ended.is_set():
            with self._faults.contained("the sweep"):
                self.sweep(place, max_age_s, clock())
            self._ended.wait(periods.sweep_every_s(max_age_s))

    def sweep(self, place: Place, max_age_s: int, now: float) -> None:
        """Sweep one place once, and report its trouble."""
        tolerance_s = periods.tolerance_s(max_age_s)
        try:
            is_ahead = place.sweep(periods.sweep_every_s(max_age_s), tolerance_s, now)
        except OSError as error:
            if not self._ended.is_set():
                remedy = "repair that, or run `kvledger forget --expired` where it works"
                self._faults.record(FAILED, f"KV older than max_age_s may stay in {place.name} ({error}); {remedy}")
            return
        if is_ahead:
            meaning = (
                f"{place.name} was written by a clock that is more than {tolerance_s} s ahead of this host's. KV from "
                "the future is removed, which costs hits; synchronize the clocks of all hosts"
            )
            self._faults.record(WRONG_CLOCK, meaning, level=logging.ERROR)

    def close(self) -> None:
        self._ended.set()

"""The sweep, which removes expired objects from the store's memory and from the tiers.

Every engine and every store with `max_age_s` has a thread for each such place. A sweep looks at all keys, so the threads of a
fleet take turns: only the first one in each interval sweeps.

A sweep also removes the objects whose period has not begun yet. Their writer's clock was ahead, so they would stay too long.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from functools import partial
from typing import Protocol

from kvledger.expiry import patterns, periods
from kvledger.expiry.clock import WRONG_CLOCK
from kvledger.keys import signal_key
from kvledger.labels import LAST_TIME, Label, label_in
from kvledger.mooncake.client import HEALTHY, StoreClient
from kvledger.mooncake.codes import Code, describe
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.faults import Faults
from kvledger.tiers.interface import Tier

FAILED = "sweep failed"
WRITERS_TURNS = 3
"""A process that can only read a tier leaves it to the writers, unless they have missed so many sweeps."""


class Place(Protocol):
    """Where a sweep removes objects. Its methods may raise OSError."""

    name: str

    def sweep(self, every_s: int, tolerance_s: int) -> bool:
        """Remove what has expired, unless it is another process's turn.

        Returns whether the place had something that is more than `tolerance_s` ahead of this host's clock.
        """


class InMemory(Place):
    """The store's memory. An object with a lease stays until a later sweep, because a load may still read it."""

    name = "the store's memory"

    def __init__(self, client: Callable[[], StoreClient]) -> None:
        self._client = client

    def sweep(self, every_s: int, tolerance_s: int) -> bool:
        client = self._client()
        if client.health() != HEALTHY:  # a call would start a local store again that somebody has stopped
            return False
        turn = _turn(time.time(), every_s)
        if client.put_empty(turn) == Code.OBJECT_ALREADY_EXISTS:
            return False
        # Two searches at once stall all lookups of the master. So a long sweep also takes the turns that begin meanwhile.
        search = call_in_thread("kvledger-sweep", partial(_search, client, tolerance_s))
        beat_s, further = every_s / 4, set()
        while not search.done():
            further.add(following := _turn(time.time() + 2 * beat_s, every_s))
            client.put_empty(following)
            wait([search], beat_s)
        if further := further - {turn}:
            client.remove(list(further))
        return search.result()


def _turn(now: float, every_s: int) -> str:
    """The signal that a process sweeps in this interval. It expires with the interval, so the next sweep removes it."""
    begin = min(int(now) // every_s * every_s, LAST_TIME - every_s)
    return signal_key("sweep", Label(begin=begin, deadline=begin + every_s))


def _search(client: StoreClient, tolerance_s: int) -> bool:
    _remove(client, patterns.expired(time.time()))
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

    def sweep(self, every_s: int, tolerance_s: int) -> bool:
        last, now = self._tier.last_sweep(), int(time.time())
        is_ahead = last > now + tolerance_s

        def must_go(key: str) -> bool:
            nonlocal is_ahead
            label = label_in(key)
            is_early = label.begin > time.time() + tolerance_s  # a new period may begin during a long scan
            is_ahead |= is_early
            return is_early or 0 < label.deadline <= now

        if not self._tier.is_writable:
            if last < now - WRITERS_TURNS * every_s and self._tier.keys(must_go):
                raise OSError("it is read-only here, and no writer sweeps it")
        elif last // every_s != now // every_s:
            self._tier.note_sweep(now)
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
                threading.Thread(target=self._run, args=(place, max_age_s), name="kvledger-sweep", daemon=True).start()
                self._running.add((place.name, max_age_s))

    def _run(self, place: Place, max_age_s: int) -> None:
        while not self._ended.is_set():
            with self._faults.contained("the sweep"):
                self.sweep(place, max_age_s)
            self._ended.wait(periods.sweep_every_s(max_age_s))

    def sweep(self, place: Place, max_age_s: int) -> None:
        """Sweep one place once, and report its trouble."""
        tolerance_s = periods.tolerance_s(max_age_s)
        try:
            is_ahead = place.sweep(periods.sweep_every_s(max_age_s), tolerance_s)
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

"""Finds a rank's calls to a tier that have gone silent, and keeps further calls away from the same memory owner.

A host that hangs or loses power closes no connection, and Mooncake waits 60 s for it. While all calls answer, nobody asks which
owner a call goes to. While a call is silent, each read goes to one known owner, and `turn` decides whether it may start.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from kvledger.runtime.clock import wait_running

SLOWEST_BYTES_PER_S = 64 << 20
"""A call gets the time for its bytes at this speed, on top of `silence_timeout_s`."""
FIRST_ANSWER_S = 0.5
"""Longest wait for another thread's call to an owner that may be the silent owner."""


@dataclass(slots=True, eq=False)
class _Call:
    begun: float
    due: float
    owner: str
    silent: bool = False


class Silence:
    """Thread-safe. A thread makes one call at a time."""

    def __init__(self, clock: Callable[[], float], timeout_s: float) -> None:
        self._clock = clock
        self.timeout_s = timeout_s
        self._changed = threading.Condition()
        self._calls: dict[int, _Call] = {}  # by thread
        self._answered: set[str] = set()
        """Owners that have answered since the last call went silent."""
        self._turns: dict[int, str] = {}  # by thread, the owner that it calls

    @contextmanager
    def call(self, size: int = 0, owner: str = "") -> Iterator[None]:
        """The calling thread is in a call that moves so many bytes."""
        thread, now = threading.get_ident(), self._clock()
        with self._changed:
            owner = owner or self._turns.get(thread, "")
            self._calls[thread] = _Call(now, now + self.timeout_s + size / SLOWEST_BYTES_PER_S, owner)
        try:
            yield
        finally:
            with self._changed:
                if not self._calls.pop(thread).silent and owner:
                    self._answered.add(owner)

    def newly_silent(self) -> set[int]:
        """The threads whose call has become overdue since this was last asked."""
        if not self._calls:
            return set()
        with self._changed:
            now = self._clock()
            overdue = {thread for thread, call in self._calls.items() if not call.silent and now >= call.due}
            for thread in overdue:
                self._calls[thread].silent = True
                self._answered.clear()
            return overdue

    def threads(self) -> set[int]:
        """The threads that are still in a silent call."""
        with self._changed:
            return {thread for thread, call in self._calls.items() if call.silent}

    def owners(self) -> set[str]:
        """The owners that are known to be silent."""
        with self._changed:
            return {call.owner for call in self._calls.values() if call.silent and call.owner}

    @contextmanager
    def turn(self, owner: str) -> Iterator[bool]:
        """Whether the calling thread may call this owner. Until an owner has answered, only one thread at a time may."""
        thread = threading.get_ident()

        def is_free() -> bool:
            return owner in self._answered or owner not in self._turns.values()

        with self._changed:
            others = [call.begun for call in self._calls.values() if call.owner == owner]
            waited_s = self._clock() - min(others) if others else 0.0
            wait = partial(self._changed.wait_for, is_free)
            allowed = owner not in self.owners() and wait_running(wait, FIRST_ANSWER_S - waited_s)
            if allowed:
                self._turns[thread] = owner
        try:
            yield allowed
        finally:
            with self._changed:
                self._turns.pop(thread, None)
                self._changed.notify_all()

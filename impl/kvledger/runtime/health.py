"""The judge of one tier in one process: may the tier be called now? docs/internals/tiers.md draws the states.

- *Up*: every call goes to the tier.
- *Paused*: calls of one kind have failed in a row, so their circuit breaker is open. Other kinds go on, because a tier that
  takes no writes may still serve hits.
- *Away*: a call hangs, or the master is lost. Nobody calls the tier, except for the watch of `mooncake/reconnecting.py`.
"""

import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any, TypeVar

from kvledger.protocol import Breaker
from kvledger.runtime.background import LateError, call_within
from kvledger.runtime.clock import running_time
from kvledger.runtime.faults import Faults

T = TypeVar("T")


class Health:
    """Thread-safe. A pause begins after so many `failures`, and doubles with each failed trial, up to `longest_s`."""

    def __init__(
        self,
        faults: Faults,
        clock: Callable[[], float] = running_time,
        *,
        failures: int = 1,
        pause_s: float = 0.0,
        longest_s: float = 0.0,
    ) -> None:
        self.faults = faults
        self.is_lost = False
        self.owed: list[str] = []
        """`OwesRemoval`: a master that was only frozen or cut off still has these objects, which nobody may read."""
        self._clock = clock
        self._lock = threading.Lock()
        self._late: set[Future[Any]] = set()
        self._failing = defaultdict[str, Breaker](
            lambda: Breaker(threshold=failures, initial_s=pause_s, max_s=longest_s)
        )
        """The kinds whose last call has failed."""

    @property
    def hangs(self) -> bool:
        return bool(self._late)

    @property
    def is_away(self) -> bool:
        return self.is_lost or self.hangs

    def is_up(self, kind: str) -> bool:
        breaker = self._failing.get(kind)
        return not (self.is_away or (breaker is not None and breaker.is_open))

    def has_failed(self, kind: str) -> bool:
        return self.is_away or kind in self._failing

    def rests(self, kind: str) -> bool:
        """Whether not even a trial may start now."""
        breaker = self._failing.get(kind)
        return self.is_away or (breaker is not None and breaker.rests(self._clock()))

    def allow(self, kind: str) -> bool:
        """Whether a call may start. After a pause, a True answer is the one trial."""
        if self.is_up(kind):
            return True
        with self._lock:
            breaker = self._failing.get(kind)
            allowed = not self.is_away and (breaker is None or breaker.allow(self._clock()))
        if allowed:
            self.faults.transition(f"{kind} breaker probes", "one call is let through, to see whether it works again")
        return allowed

    def worked(self, kind: str) -> None:
        with self._lock:
            breaker = self._failing.pop(kind, None)
        if breaker is not None and breaker.is_open:
            self.faults.transition(f"{kind} breaker closed", "these calls work again")

    def failed(self, kind: str, *, silent: bool = False) -> None:
        """The first `silent` failure begins a pause, so that requests wait only once."""
        with self._lock:
            breaker = self._failing[kind]
            if silent:
                breaker.lose_patience()
            pause_s = breaker.failure(self._clock())
        if pause_s:
            meaning = f"these calls keep failing, so the tier is unavailable to them for {pause_s:g} s"
            self.faults.transition(f"{kind} breaker opened", meaning, logging.WARNING)

    def call(self, call: Callable[[], T], limit_s: float, advances: Callable[[], bool] = lambda: False) -> T:
        """See `call_within`. After a LateError the tier is away until the call returns, so hung threads cannot pile up."""
        try:
            return call_within("kvledger-question", call, limit_s, advances)
        except LateError as late:
            self._late.add(late.answer)
            late.answer.add_done_callback(self._late.discard)
            raise

    def lose(self, owed: Iterable[str] = ()) -> None:
        """The master has not answered, and has not removed the `owed` keys."""
        with self._lock:
            self.owed += owed
            self.is_lost = True

    def regain(self, removed: int) -> None:
        """`RemoveLater`: the master has answered, and has removed so many of the owed keys. All pauses end."""
        with self._lock:
            del self.owed[:removed]
            self.is_lost = bool(self.owed)
            kinds = list(self._failing)
        for kind in kinds:
            self.worked(kind)

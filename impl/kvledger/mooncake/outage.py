"""Remembers that a store does not answer, and the removals that it misses meanwhile. Model: `OwesRemoval`, `RemoveLater`.

A store that was only frozen or cut off still has the objects. So its outage ends only after it has removed them.
"""

import threading
from collections.abc import Callable, Iterable

from kvledger.mooncake.client import StoreClient

_ANY_KEY = "kvledger-master-check"

Question = Callable[[StoreClient], list[int]]


class Outage:
    """Any thread may call `begin`. Only one thread calls `check`."""

    def __init__(self, *, is_on: bool) -> None:
        self.is_on = is_on
        self._owed: list[str] = []
        self._lock = threading.Lock()

    def begin(self, owed: Iterable[str] = ()) -> None:
        """The store has not answered, and has not removed the `owed` keys."""
        with self._lock:
            self._owed += owed
            self.is_on = True

    def check(self, answers: Callable[[Question], bool]) -> bool:
        """Ask for the owed removals, or else for any key. Returns whether the store `answers`."""
        with self._lock:
            owed = list(self._owed)
        has_answered = False
        try:
            has_answered = answers(lambda store: store.remove(owed) if owed else store.exists([_ANY_KEY]))
        finally:
            with self._lock:
                if has_answered:
                    del self._owed[: len(owed)]
                self.is_on = bool(self._owed) or not has_answered
        return has_answered

"""Asks now and then whether the store still has the blocks that this engine stored and goes on to use from vLLM's own cache.

vLLM answers a popular prompt from its own cache, so nobody asks the store for it. The store may evict it meanwhile, or an
operator may clear it, and this engine would never store it again. To ask also keeps it: the store evicts last what was asked
for last.
"""

from collections.abc import Callable, Sequence
from functools import partial

from kvledger.lookup.questions import Lookup
from kvledger.lookup.service import LookupService
from kvledger.protocol import Ledger

EVERY_S = 60.0
"""How long an answer holds for a prompt."""
MOST_PROMPTS = 4096
"""How many prompts are remembered with the time of their answer."""


class Rechecks:
    """`wait` waits for a lookup as long as the scheduler's thread may wait in this step; None if that was not enough."""

    def __init__(
        self,
        lookups: LookupService,
        ledger: Ledger,
        clock: Callable[[], float],
        wait: Callable[[Lookup], int | None],
        every_s: float = EVERY_S,
    ) -> None:
        self._lookups = lookups
        self._ledger = ledger
        self._clock = clock
        self._wait = wait
        self._every_s = every_s
        self._asked_at: dict[bytes, float] = {}
        """By the name of a prompt's last block; the oldest first."""

    def gone(self, names: Sequence[bytes]) -> Lookup | None:
        """A lookup that missed a block that this engine believes stored, if there is one among `names`."""
        now = self._clock()
        if not names or self._asked_at.get(names[-1], now - self._every_s) > now - self._every_s:
            return None
        believed = self._ledger.known_among(names)
        if not believed:
            return None
        lookup = self._lookups.ask(believed, self._ledger.epoch, partial(Lookup, keeps=True))
        if self._wait(lookup) is None:
            self._lookups.drop(lookup)  # the next request with this prompt asks again
            return None
        self._asked_at.pop(names[-1], None)
        self._asked_at[names[-1]] = now
        if len(self._asked_at) > MOST_PROMPTS:
            del self._asked_at[next(iter(self._asked_at))]
        return None if lookup.missed is None else lookup

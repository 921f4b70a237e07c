"""Asks now and then whether the store still has the blocks that this engine stored and goes on to use from vLLM's own cache.

vLLM answers a popular prompt from its own cache, so nobody asks the store for it. The store may evict it meanwhile, or an
operator may clear it. Without a *recheck*, this engine would never store the prompt again. A recheck also delays the eviction,
because the store first evicts the objects that nobody has asked for.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvledger.protocol import Ledger
from kvledger.scheduler.lookup.questions import Lookup
from kvledger.scheduler.lookup.service import LookupService

EVERY_S = 60.0
"""The shortest time between two rechecks of one prompt."""
MOST_PROMPTS = 4096
"""How many prompts are remembered with the time of their question."""
MOST_OPEN = 64
"""The most rechecks that may wait for an answer. More would only delay the lookups of requests."""


class Gone(NamedTuple):
    """At the time `asked_at`, the store lacked the first block of `names`. The other names are the rest of that prompt."""

    names: Sequence[bytes]
    asked_at: float


class Rechecks:
    """Starts the rechecks, and hands out their misses. `wait` waits for a lookup as long as the scheduler may in this step.

    The scheduler waits once for each recheck, so that the request which caused it can store the missing blocks. If the answer
    comes later, the next request with this prompt stores them. `needed` is `GroupPlan.needed`.
    """

    def __init__(
        self,
        lookups: LookupService,
        ledger: Ledger,
        clock: Callable[[], float],
        wait: Callable[[Lookup], int | None],
        every_s: float = EVERY_S,
        needed: Callable[[Sequence[bytes]], Sequence[bytes]] = list,
    ) -> None:
        self._lookups = lookups
        self._needed = needed
        self._ledger = ledger
        self._clock = clock
        self._wait = wait
        self._every_s = every_s
        self._asked_at: dict[bytes, float] = {}
        """The time of each prompt's last recheck, by the name of the prompt's last cached block. The oldest comes first."""
        self._open: deque[tuple[Lookup, Sequence[bytes]]] = deque()

    def ask(self, names: Sequence[bytes], local: int) -> None:
        """Recheck what a hit of `local` blocks needs and what counts as stored, unless this prompt had a recheck lately."""
        now = self._clock()
        cached = names[:local]
        if not cached or self._asked_at.get(cached[-1], now - self._every_s) > now - self._every_s:
            return
        if len(self._open) >= MOST_OPEN or not (believed := self._ledger.known_among(self._needed(cached))):
            return
        self._asked_at.pop(cached[-1], None)
        self._asked_at[cached[-1]] = now
        if len(self._asked_at) > MOST_PROMPTS:
            del self._asked_at[next(iter(self._asked_at))]
        lookup = self._lookups.ask(believed, self._ledger.epoch, partial(Lookup, keeps=True))
        self._open.append((lookup, names))
        self._wait(lookup)

    def gone(self, epoch: str) -> Gone | None:
        """The missing blocks of the next finished recheck that had a miss in this epoch, or None. Never waits."""
        while self._open and self._lookups.result(self._open[0][0], 0.0) is not None:
            lookup, names = self._open.popleft()
            if lookup.missed is not None and lookup.epoch == epoch:
                return Gone(names[names.index(lookup.missed) :], lookup.asked_at)
        return None

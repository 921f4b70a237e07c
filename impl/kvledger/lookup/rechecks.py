"""Asks now and then whether the store still has the blocks that this engine stored and goes on to use from vLLM's own cache.

vLLM answers a popular prompt from its own cache, so nobody asks the store for it. The store may evict it meanwhile, or an
operator may clear it, and this engine would never store it again. To ask also keeps it: the store evicts last what was asked
for last.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvledger.lookup.questions import Lookup
from kvledger.lookup.service import LookupService
from kvledger.protocol import Ledger

EVERY_S = 60.0
"""How long an answer holds for a prompt."""
MOST_PROMPTS = 4096
"""How many prompts are remembered with the time of their question."""
MOST_OPEN = 64
"""Rechecks without an answer. More would only delay the lookups of requests."""


class Gone(NamedTuple):
    """At `asked_at` the store lacked the first of `names`. The other names are the rest of that prompt."""

    names: Sequence[bytes]
    asked_at: float


class Rechecks:
    """`wait` waits for a lookup as long as the scheduler's thread may wait in this step.

    A recheck gets this wait once, so that its own request can store the missing blocks. A later answer serves later requests.
    """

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
        self._open: deque[tuple[Lookup, Sequence[bytes]]] = deque()

    def ask(self, names: Sequence[bytes], local: int) -> None:
        """Ask for the blocks among the first `local` that this engine believes stored, unless it has asked lately."""
        now = self._clock()
        cached = names[:local]
        if not cached or self._asked_at.get(cached[-1], now - self._every_s) > now - self._every_s:
            return
        if len(self._open) >= MOST_OPEN or not (believed := self._ledger.known_among(cached)):
            return
        self._asked_at.pop(cached[-1], None)
        self._asked_at[cached[-1]] = now
        if len(self._asked_at) > MOST_PROMPTS:
            del self._asked_at[next(iter(self._asked_at))]
        lookup = self._lookups.ask(believed, self._ledger.epoch, partial(Lookup, keeps=True))
        self._open.append((lookup, names))
        self._wait(lookup)

    def gone(self, epoch: str) -> Gone | None:
        """The next answer that has missed a block of this epoch. Never waits."""
        while self._open and self._lookups.result(self._open[0][0], 0.0) is not None:
            lookup, names = self._open.popleft()
            if lookup.missed is not None and lookup.epoch == epoch:
                return Gone(names[names.index(lookup.missed) :], lookup.asked_at)
        return None

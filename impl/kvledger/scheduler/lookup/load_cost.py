"""Decides whether a hit is worth loading.

A load pays if the ranks move its tokens faster than the engine computes them. Only the ranks' own transfer time counts. The
time that a request waits for the steps of other requests says nothing, because the engine does useful work meanwhile.
Both times are running time, so a pause of a process makes neither a load nor a step slow.
"""

import logging
import math
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

logger = logging.getLogger(__name__)

SLOW_IN_A_ROW = 3
"""After this many slow loads in a row, hits of their size are declined. One fast load ends that."""
TOLERANCE_S = 0.01
"""A load may take this much longer than computing and still pay, because it leaves the GPU to other requests."""
UNMEASURED_S, UNMEASURED_TOKEN_S = 1.0, 0.001
"""The assumed time to compute a prompt, and each token, while the engine has computed too little to be timed."""
TRIAL_SHARE, LONGEST_PAUSE_S = 0.05, 300.0
"""While hits are declined, single trial loads take this share of the time. They show when the store is fast again."""
WARN_EVERY_S = 600.0
SLOW_STORE = "The store or the network is too slow: add memory owners (store_owners), or use rdma"
SLOW_DISK = "This concerns only hits from the disk: put disk_dir on a faster disk"
_SLOW_LOADS = (
    "kvledger: hits of about %d tokens are declined, because loading took %.3f s and computing takes %.3f s. %s. "
    "To load every hit, set decline_slow_loads to false"
)


@dataclass(slots=True)
class _Recent:
    """The tokens and seconds of the last loads of one size, and the time at which the newest load began."""

    loads: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=SLOW_IN_A_ROW))
    begun: float = -math.inf


class LoadCost:
    """Compares the time of one tier's recent loads with the time to compute the same tokens.

    Each size of hit is judged by itself, in powers of two. A distant store may be too slow for short hits and still pay for
    long hits. `token_s` gives the seconds that the engine needs for a prompt token, or None if that is unknown.

    A prefetch can make a slow tier seem fast, but only for hits that wait in the queue. So a prefetched hit is judged by all
    loads, and any other hit only by the loads without a prefetch. A load's speed never decides whether the load counts.
    """

    def __init__(self, token_s: Callable[[], float | None], remedy: str = SLOW_STORE) -> None:
        self._remedy = remedy
        self._token_s = token_s
        self._recent: defaultdict[tuple[int, bool], _Recent] = defaultdict(_Recent)
        """By size, and by whether prefetched loads are included."""
        self._warned = -math.inf
        self.has_failed = False
        """Whether the tier's last load has failed."""

    def begin(self, tokens: int, now: float, *, was_prefetched: bool = False) -> None:
        """Note that a load of `tokens` tokens begins."""
        for recent in self._counting(tokens, was_prefetched):
            recent.begun = now

    def took(self, tokens: int, seconds: float, *, was_prefetched: bool = False) -> None:
        """Note the time that the slowest rank needed for a successful load."""
        for recent in self._counting(tokens, was_prefetched):
            recent.loads.append((tokens, seconds))

    def _counting(self, tokens: int, was_prefetched: bool) -> list[_Recent]:
        return [self._recent[tokens.bit_length(), with_prefetched] for with_prefetched in {True, was_prefetched}]

    def expected_s(self, tokens: int, unknown_s: float) -> float:
        """How long a load should take without a prefetch, by the last such load of this size."""
        if self.has_failed:
            return math.inf
        loads = self._recent[tokens.bit_length(), False].loads
        return loads[-1][1] if loads else unknown_s

    def pays(self, tokens: int, now: float, *, is_prefetched: bool = False) -> bool:
        """Whether a hit of `tokens` tokens should be loaded now, because it is fast enough or as a trial."""
        recent = self._recent[tokens.bit_length(), is_prefetched]
        if sum(seconds > self._compute_s(size) for size, seconds in recent.loads) < SLOW_IN_A_ROW:
            return True
        size, seconds = recent.loads[-1]
        if now >= recent.begun + min(seconds / TRIAL_SHARE, LONGEST_PAUSE_S):
            return True
        if now >= self._warned + WARN_EVERY_S:
            self._warned = now
            logger.warning(_SLOW_LOADS, size, seconds, self._compute_s(size), self._remedy)
        return False

    def _compute_s(self, tokens: int) -> float:
        token_s = self._token_s()
        return UNMEASURED_S + tokens * UNMEASURED_TOKEN_S if token_s is None else TOLERANCE_S + tokens * token_s

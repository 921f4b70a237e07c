"""Whether a hit is worth loading: what loads, and prompts that were computed, have taken lately.

Like is compared with like: figures are kept by size, in powers of two, and none is drawn from another size. They age, so
that a store which was slow for a while is tried again; without figures a hit is loaded.
"""

import enum
import logging
import math
import statistics
from collections import defaultdict, deque
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan

if TYPE_CHECKING:
    from vllm.v1.request import Request

logger = logging.getLogger(__name__)

KEPT = 5
"""Figures per size, of which the median counts."""
ENOUGH = 3
FRESH_S = 60.0
WARN_AFTER_S = 180.0
"""Several times FRESH_S, so loads have been tried again and were slow again."""
_SLOW_LOADS = (
    "kvledger: hits have been declined for %.0f s, because loading is slower than computing (about %d blocks: %.3f s with a "
    "load, %.3f s without). Start the store with more memory owners (store_owners), or use a faster network or rdma. "
    "To load every hit anyway, set decline_slow_loads to false"
)


class Way(enum.Enum):
    """How blocks of a prompt come into the KV cache."""

    LOAD = "load"
    COMPUTE = "compute"


class Pace:
    """Seconds by way and number of blocks."""

    def __init__(self) -> None:
        self._took: defaultdict[tuple[Way, int], deque[tuple[float, float]]] = defaultdict(lambda: deque(maxlen=KEPT))
        self._last_slower = -math.inf
        self._warn_at = math.inf

    def took(self, way: Way, blocks: int, seconds: float, now: float) -> None:
        """So many blocks have come this way."""
        self._took[way, blocks.bit_length()].append((now, seconds))

    def _usual(self, way: Way, blocks: int, now: float) -> float | None:
        fresh = [seconds for when, seconds in self._took[way, blocks.bit_length()] if now - when < FRESH_S]
        return statistics.median(fresh) if len(fresh) >= ENOUGH else None

    def is_load_slower(self, blocks: int, now: float) -> bool:
        """Whether computing so many blocks has been faster than loading them, and computing the rest of a last block.

        Logs one warning for each long period in which no load was the faster way.
        """
        load, compute = self._usual(Way.LOAD, blocks, now), self._usual(Way.COMPUTE, blocks, now)
        if load is None or compute is None:
            return False
        load += self._usual(Way.COMPUTE, 0, now) or 0.0
        if load <= compute:
            self._last_slower = -math.inf
            return False
        if now - self._last_slower > FRESH_S:
            self._warn_at = now + WARN_AFTER_S
        self._last_slower = now
        if now >= self._warn_at:
            self._warn_at = math.inf
            logger.warning(_SLOW_LOADS, WARN_AFTER_S, blocks, load, compute)
        return True


class Stopwatch:
    """Times how long computing takes: of one prompt after the other, from its admission to its first token."""

    def __init__(self, pace: Pace, plan: GroupPlan) -> None:
        self._pace = pace
        self._plan = plan
        self._timed: tuple[Request, float, int] | None = None  # since when, and how many blocks

    def step(self, computing: "Request | None", now: float) -> None:
        """A step is built; `computing`: some request that has just been admitted to compute."""
        self._look(now)
        if self._timed is None and computing is not None and not computing.num_output_tokens:
            blocks = self._plan.count(computing.num_tokens - computing.num_computed_tokens)
            self._timed = computing, now, blocks

    def ended(self, request: "Request", now: float) -> None:
        """The request is over, or preempted."""
        if self._timed is not None and request is self._timed[0]:
            self._look(now)
            self._timed = None

    def _look(self, now: float) -> None:
        if self._timed is None:
            return
        request, begun, blocks = self._timed
        if request.num_output_tokens:
            self._pace.took(Way.COMPUTE, blocks, now - begun, now)
            self._timed = None

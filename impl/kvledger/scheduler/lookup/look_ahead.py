"""Chooses the waiting requests that get a lookup before vLLM asks for their hit: the first of vLLM's queue.

An answer expires, so a request that waits long asks again when its turn comes. That lookup waits for all open lookups. If a
whole batch job were looked up at its arrival, the GPU would idle until the store had answered for the last request.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from kvledger.scheduler.lookup import prefetches
from kvledger.scheduler.lookup.hit_state import HitState

MOST_KEYS = 1 << 15
"""The store answers so many keys within the default `hit_wait_s`, so an urgent request behind them keeps its place."""
MOST_REQUESTS = 1024
"""vLLM's largest default for `max_num_seqs`. One step can admit so many short hits, and all must have their answer by then."""
SKIPPED_SHARE = 1 / 4
"""The share of `MOST_KEYS` that keeps the store busy until the next short step."""

_order = attrgetter("order")


class Reach(NamedTuple):
    """How far into vLLM's queue the lookups go. Each block has `shards` keys, and `prefetch_blocks` is the prefetches' budget."""

    shards: int
    prefetch_blocks: int

    def is_filled_by(self, requests: int, blocks: int) -> bool:
        """Whether lookups of so many requests, and of so many blocks in all, leave no room for another lookup."""
        if requests < prefetches.MOST_REQUESTS and blocks < self.prefetch_blocks:
            return False
        return requests >= MOST_REQUESTS or blocks * self.shards >= MOST_KEYS

    def may_skip_more(self, requests: int, blocks: int) -> bool:
        """Whether vLLM may go on in its queue, after it has skipped so many requests whose lookups are open.

        Each further request would start a lookup, or renew an expired answer that may expire again before its turn.
        """
        return requests < MOST_REQUESTS and blocks * self.shards < SKIPPED_SHARE * MOST_KEYS


class LookAhead:
    """Keeps the requests for which vLLM has not asked yet in vLLM's order, and knows which of them are within reach."""

    def __init__(self, reach: Reach) -> None:
        self._reach = reach
        self._within: list[HitState] = []
        self._blocks: dict[HitState, int] = {}
        """The size of the lookup of each request within reach."""
        self._all_blocks = 0
        self._beyond: list[HitState] = []

    def add(self, state: HitState) -> None:
        insort(self._beyond, state, key=_order)
        state.is_beyond_reach = True

    def remove(self, state: HitState) -> None:
        """vLLM has asked for the request's hit, or the request has left the queue."""
        if state.is_beyond_reach:
            state.is_beyond_reach = False
            _remove(self._beyond, state)
        elif state in self._blocks:
            self._all_blocks -= self._blocks.pop(state)
            _remove(self._within, state)

    def advance(self, start: Callable[[HitState], int | None], put_off: Callable[[HitState], None]) -> None:
        """Call `start` with each request that comes within reach, and `put_off` with each that more urgent requests push out.

        `start` returns the number of blocks that it looks up, or None if the request needs no lookup.
        """
        within, beyond, is_filled_by = self._within, self._beyond, self._reach.is_filled_by
        while beyond and (not is_filled_by(len(within), self._all_blocks) or beyond[0].order < within[-1].order):
            state = beyond.pop(0)
            state.is_beyond_reach = False
            if (blocks := start(state)) is None:
                continue
            insort(within, state, key=_order)
            self._blocks[state] = blocks
            self._all_blocks += blocks
            while is_filled_by(len(within) - 1, self._all_blocks - self._blocks[last := within[-1]]):
                self.remove(last)
                self.add(last)
                put_off(last)


def _remove(states: list[HitState], state: HitState) -> None:
    del states[states.index(state, bisect_left(states, state.order, key=_order))]

"""Chooses the waiting hits that the ranks copy from the tiers into the store's memory (`worker/transfer/keeper/prefetcher.py`).

The first hits of vLLM's queue are chosen, as far as the budget reaches. A hit that lies in memory counts, too. The ranks lease
its objects, so that no later request's prefetch evicts them. No request waits for its prefetch: its load takes over.
"""

import heapq
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import attrgetter

from kvledger.protocol import Prefetches, Use
from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.questions import Lookup

MOST_REQUESTS = 64


@dataclass(slots=True)
class _WaitingHit:
    """The finished lookup of a waiting request. The ranks know its prefetch by `number`."""

    number: int
    lookup: Lookup
    use: Use | None = None


class WaitingHits:
    """Follows the hits of the requests in vLLM's queue, and tells the ranks which of them to prefetch.

    A hit from a slow tier is then read while its request waits anyway. `is_loading` says whether some request is
    already loading the block with this name.
    """

    def __init__(self, is_loading: Callable[[bytes], bool], most_blocks: int) -> None:
        self.most_blocks = most_blocks
        """The budget. With 0, nothing is prefetched."""
        self._is_loading = is_loading
        self._numbers = itertools.count()
        self._unanswered: dict[HitState, bool] = {}
        """For each request, whether only a lookup keeps it waiting in this step. Such a request needs no prefetch."""
        self._hits: dict[HitState, _WaitingHit] = {}
        self._told: tuple[int, ...] = ()
        self._has_changed = False

    def waits(self, state: HitState, *, only_for_lookup: bool = False) -> None:
        """The request is in vLLM's queue, and may have a new lookup."""
        if self.most_blocks:
            self._unanswered[state] = only_for_lookup

    def skip_step(self) -> None:
        """Only a lookup has held the queue back, so the next step may admit its requests. No new prefetch begins now."""
        self._unanswered = dict.fromkeys(self._unanswered, True)

    def has_left(self, state: HitState) -> None:
        """The request is admitted, or has ended."""
        self._unanswered.pop(state, None)
        if self._hits.pop(state, None) is not None:
            self._has_changed = True

    def clear(self) -> None:
        self._hits.clear()
        self._has_changed = True

    @property
    def have_news(self) -> bool:
        """Whether the engine needs a step to end a prefetch."""
        return self._has_changed and bool(self._told)

    def take(self, now: float) -> Prefetches | None:
        """The news for the ranks, at the end of a step."""
        self._read_answers()
        if not self._has_changed:
            return None
        self._has_changed = False
        chosen = self._choose(now)
        told = self._told
        self._told = tuple(chosen)
        if self._told == told:
            return None
        return Prefetches(self._told, tuple((number, use) for number, use in chosen.items() if number not in told))

    def _read_answers(self) -> None:
        for state, only_for_lookup in list(self._unanswered.items()):
            asked = state.lookup
            if only_for_lookup or (asked is not None and not asked.lookup.done):
                self._unanswered[state] = False
            elif asked is None or asked.declined or not (asked.lookup.found or asked.lookup.tail_tokens):
                self.has_left(state)
            else:
                del self._unanswered[state]
                if state not in self._hits or self._hits[state].lookup is not asked.lookup:
                    self._hits[state] = _WaitingHit(next(self._numbers), asked.lookup)
                    self._has_changed = True

    def _choose(self, now: float) -> dict[int, Use]:
        """The chosen hits by their numbers, up to the last hit that needs a tier."""
        first = heapq.nsmallest(MOST_REQUESTS, self._hits, key=attrgetter("order"))
        chosen: dict[int, Use] = {}
        passed: dict[int, Use] = {}
        room = self.most_blocks
        for state in first:
            hit = self._hits[state]
            hit.use = hit.use or self._use_of(hit.lookup)
            room -= len(hit.use.names)
            if room < 0:
                break
            passed[hit.number] = hit.use
            if hit.use.from_disk and state.prefetched_since is None:
                state.prefetched_since = now
            if state.prefetched_since is not None:
                chosen |= passed
        return chosen

    def _use_of(self, lookup: Lookup) -> Use:
        """Of a hit above the budget, only the beginning is prefetched."""
        names: Sequence[bytes] = lookup.needed()
        if not lookup.places:
            return Use(lookup.epoch, tuple(names[: self.most_blocks]))
        names = [name for name in names if not self._is_loading(name)][: self.most_blocks]
        places = {name: lookup.place(name) for name in names}
        tiers = {name: place.tier.name for name, place in places.items() if place.tier}
        forms = tuple((name, *place.form) for name, place in places.items() if place.form)
        return Use(lookup.epoch, tuple(names), from_disk=tuple(tiers), forms=forms, tiers=tuple(tiers.values()))

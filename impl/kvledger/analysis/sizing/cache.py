"""Plays requests on one cache. A request takes no time. The least recently used prompt goes first, from its end.

`machine_code.py` compiles the methods for a long trace. So they use only numbers, arrays and one list.
"""

from __future__ import annotations

import heapq
import math
from array import array
from typing import NamedTuple

from kvledger.ageing import goes_first
from kvledger.analysis.sizing.overlaps import ROOT, Overlaps

USES = 4
"""A request uses at most so many states: at its hit, at a fork, and at the ends of its prompt and of its answer."""
NEVER = -1


class Loads(NamedTuple):
    """What the requests ask of a cache. The arrays have an entry for each request."""

    overlaps: Overlaps
    token_sizes: array[float]
    state_sizes: array[float]


class Cache:
    """`own_hits` are those of the engines' caches in front of a store. Only a store lets old states age faster.

    `above` is a faster tier that has played the same requests. That tier takes reads from this cache, and changes no hit.
    """

    def __init__(
        self, loads: Loads, size: float, own_hits: array[int] | None = None, above: Cache | None = None
    ) -> None:
        overlaps = loads.overlaps
        requests = len(overlaps.end_place)
        places = len(overlaps.position)
        # For each request, in blocks:
        self.hits = array("q", [0]) * requests
        self.stored = array("q", [0]) * requests  # more than the hit if a state is missing
        # The sums before each request, and behind the last request:
        self.hit_tokens = array("d", [0]) * (requests + 1)
        self.written = array("d", [0]) * (requests + 1)
        self.read = array("d", [0]) * (requests + 1)
        self.read_above = array("d", [0]) * (requests + 1)

        self._token_sizes = loads.token_sizes
        self._state_sizes = loads.state_sizes
        self._block_tokens = overlaps.block_tokens
        self._prompt_place = overlaps.prompt_place
        self._end_place = overlaps.end_place
        self._first_run = overlaps.first_run
        self._holder = overlaps.holder
        self._run_end = overlaps.run_end
        self._position = overlaps.position
        self._parent = overlaps.parent
        self._made_by = overlaps.made_by
        self._is_store = own_hits is not None
        self._own_hits = own_hits or array("q", [0]) * requests
        self._hits_above: array[int] = above.hits if above else self._own_hits
        self._stored_above: array[int] = above.stored if above else self._own_hits

        self._free = float(size)
        self._oldest = 0
        # The cache has these blocks of each holder:
        self._first = array("q", [0]) * requests
        self._end = array("q", [0]) * requests
        # A state is named by its place. Request n numbers its uses of states from `USES * n`.
        self._used = array("q", [ROOT]) * (USES * requests)
        self._next_use = 0
        self._last_use = array("q", [NEVER]) * places  # NEVER if the cache lacks the state
        self._size_of = array("d", [0]) * places
        self._ended_turn = array("q", [NEVER]) * places  # the use in which the state was a turn's last state
        self._is_continued = array("b", [False]) * places
        self._is_fork = array("b", [False]) * places
        self._superseded: list[int] = []  # a heap of uses; a later use makes an entry outdated

    def play(self) -> None:
        for number in range(len(self.hits)):
            block_size = self._token_sizes[number] * self._block_tokens[number]
            stored = self._take_over(number)
            new = (self._end[number] - stored) * block_size
            hit = min(stored, self._position[self._prompt_place[number]])
            self.stored[number] = hit
            if self._state_sizes[number]:
                resumed = self._find_state(number)
                hit = self._position[resumed]
                new += self._use_states(number, resumed)
            self._count_hit(number, max(hit, self._own_hits[number]), block_size)
            self.written[number + 1] = self.written[number] + new
            self._free -= new
            while self._free < 0 and self._oldest <= number:
                self._evict(self.written[number + 1])

    def _count_hit(self, number: int, hit: int, block_size: float) -> None:
        own_hit = self._own_hits[number]
        loaded = read = 0.0
        if hit > own_hit:
            loaded = (hit - own_hit) * block_size + self._state_sizes[number]
        if hit > self._hits_above[number]:
            first = max(own_hit, self._stored_above[number])
            read = max(0, hit - first) * block_size + self._state_sizes[number]
        self.hits[number] = hit
        self.hit_tokens[number + 1] = self.hit_tokens[number] + hit * self._block_tokens[number]
        self.read[number + 1] = self.read[number] + read
        self.read_above[number + 1] = self.read_above[number] + (loaded - read)

    def _take_over(self, number: int) -> int:
        """Returns how many of the request's first blocks the cache has."""
        stored = 0
        for run in range(self._first_run[number], self._first_run[number + 1]):
            holder = self._holder[run]
            end = self._position[self._run_end[run]]
            if self._end[holder] > self._first[holder]:
                stored = min(end, self._end[holder])
            self._first[holder] = end
        self._end[number] = self._position[self._end_place[number]]
        return stored

    def _place_up_to(self, number: int, position: int) -> int:
        """The request's last place at or before a position within its runs. Places of later requests do not count."""
        if not position:
            return ROOT
        place = ROOT
        for run in range(self._first_run[number], self._first_run[number + 1]):
            place = self._run_end[run]
            if self._position[place] >= position:
                break
        while self._position[place] > position or self._made_by[place] > number:
            place = self._parent[place]
        return place

    def _find_state(self, number: int) -> int:
        """The last state within the cached blocks that this cache or the engine has, or else ROOT."""
        own_hit = self._own_hits[number]
        place = self._place_up_to(number, self.stored[number])
        while self._position[place] > own_hit:
            if self._last_use[place] != NEVER:
                return place
            place = self._parent[place]
        return self._place_up_to(number, own_hit)

    def _use_states(self, number: int, resumed: int) -> float:
        """Returns the size of the new states."""
        stored = self.stored[number]
        prompt = self._prompt_place[number]
        fork = self._place_up_to(number, stored)
        if self._position[resumed] < self._position[fork] and stored < self._position[prompt]:
            self._is_fork[fork] = True  # the lookup has shown where a shared prefix ends
        self._next_use = USES * number
        written = 0.0
        last = ROOT
        for state in (resumed, fork, prompt, self._end_place[number]):
            if self._position[state] > self._position[last]:
                written += self._use(state, self._state_sizes[number])
                last = state
        if self._is_store:
            self._supersede(resumed, last)
        return written

    def _use(self, state: int, size: float) -> float:
        """Returns the size that had to be written."""
        is_stored = self._last_use[state] != NEVER
        self._used[self._next_use] = state
        self._last_use[state] = self._next_use
        self._next_use += 1
        if is_stored:
            return 0.0
        self._size_of[state] = size
        return size

    def _supersede(self, resumed: int, last: int) -> None:
        """The rules of `scheduler/conversations/superseder.py`."""
        if self._is_continued[resumed]:
            self._is_fork[resumed] = True
        if last == resumed:
            return
        self._ended_turn[last] = self._last_use[last]
        self._is_continued[resumed] = True
        end = self._ended_turn[resumed]
        if end == NEVER:
            return
        self._ended_turn[resumed] = NEVER
        for use in range(end - end % USES, end):
            state = self._used[use]
            if self._last_use[state] != NEVER and not self._is_fork[state]:
                heapq.heappush(self._superseded, self._last_use[state])

    def _evict(self, written: float) -> None:
        """One state, or blocks of the oldest holder; or else the next request becomes the oldest."""
        oldest = self._oldest
        blocks = self._end[oldest] - self._first[oldest]
        use = self._oldest_use() if self._state_sizes[oldest] else NEVER
        if blocks <= 0 and use == NEVER:
            self._oldest += 1
        elif len(self._superseded) and self._superseded_goes_first(written):
            self._drop_state(heapq.heappop(self._superseded))
        elif use != NEVER:
            self._drop_state(use)
        else:
            block_size = self._token_sizes[oldest] * self._block_tokens[oldest]
            if blocks * block_size > -self._free:
                blocks = math.ceil(-self._free / block_size)
            self._end[oldest] -= blocks
            self._free += blocks * block_size

    def _oldest_use(self) -> int:
        """The first use by the oldest request that is still its state's last use."""
        for use in range(USES * self._oldest, USES * (self._oldest + 1)):
            if self._last_use[self._used[use]] == use:
                return use
        return NEVER

    def _superseded_goes_first(self, written: float) -> bool:
        user = self._superseded[0] // USES
        return goes_first(written - self.written[user], written - self.written[self._oldest])

    def _drop_state(self, use: int) -> None:
        state = self._used[use]
        if self._last_use[state] == use:
            self._last_use[state] = NEVER
            self._free += self._size_of[state]

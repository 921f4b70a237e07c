"""Plays requests on one cache. A request takes no time. The least recently used prompt goes first, from its end."""

import heapq
import math
from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from kvledger.ageing import goes_first
from kvledger.sizing.overlaps import Overlap, State, position_of, states_up_to


class Load(NamedTuple):
    """What a request asks of a cache. Positions count blocks."""

    overlap: Overlap
    prompt: int
    blocks: int
    """With the answer, if that is stored."""
    block_size: float
    state_size: float
    common: int
    """Other conversations pay for most of so many first blocks; see `sample.py`."""


class _Stored(NamedTuple):
    user: int
    """The number of the request that has last used the state."""
    size: float


class Cache:
    """`share` is the sample's share. Only a cache that `supersedes` lets old states age faster."""

    def __init__(self, loads: Sequence[Load], size: float, share: float, *, supersedes: bool) -> None:
        self.hits: list[int] = []
        """For each request so far, in blocks."""
        self.written = [0.0]
        """The size of all writes before each request, and behind the last request."""
        self.has_evicted = False
        self._loads = loads
        self._share = share
        self._free = size * share
        self._supersedes = supersedes
        self._first = [0] * len(loads)  # the cache has these blocks of each owner: from `_first` up to `_end`
        self._end = [load.blocks for load in loads]
        self._oldest = 0
        self._states: OrderedDict[State, _Stored] = OrderedDict()
        self._superseded: list[tuple[_Stored, State]] = []  # a heap; a later use makes an entry outdated
        self._before: dict[State, list[State]] = {}  # the other states of the turn that has written a state
        self._continued: set[State] = set()
        self._forks: set[State] = set()

    def play(self, other_hits: Sequence[int]) -> "Cache":
        """`other_hits` are those of a cache in front of this cache."""
        for number, (load, other_hit) in enumerate(zip(self._loads, other_hits, strict=True)):
            stored = self._take_over(load)
            new = self._size(load, stored, load.blocks)
            hit = min(stored, load.prompt)
            if load.state_size:
                hit, of_states = self._use_states(number, load, hit, other_hit)
                new += of_states
            self.hits.append(max(hit, other_hit))
            self.written.append(self.written[-1] + new)
            self._free -= new
            while self._free < 0 and self._oldest <= number:
                self._evict()
        return self

    def _size(self, load: Load, first: int, end: int) -> float:
        if first >= load.common:
            return (end - first) * load.block_size
        return (end - first - (1 - self._share) * (min(end, load.common) - first)) * load.block_size

    def _take_over(self, load: Load) -> int:
        """Returns how many of the request's first blocks the cache has."""
        stored = 0
        for owner, end in load.overlap.runs:
            if self._end[owner] > self._first[owner]:
                stored = min(end, self._end[owner])
            self._first[owner] = end
        return stored

    def _use_states(self, number: int, load: Load, stored: int, other_hit: int) -> tuple[int, float]:
        """Returns the hit, and the size of the new states."""
        states = load.overlap.states
        resumed = self._find_state(states, states_up_to(states, max(stored, other_hit)), other_hit)
        hit = position_of(resumed) if resumed else 0
        positions = sorted({stored, load.prompt, load.blocks})
        ends = [states[count - 1] for position in positions if (count := states_up_to(states, position))]
        new = [state for state in dict.fromkeys(ends) if position_of(state) > hit]
        if new and position_of(new[0]) <= stored < load.prompt:  # the lookup has shown where a shared prefix ends
            self._forks.add(new[0])
        used = [resumed, *new] if resumed else new
        written = sum(self._use(state, number, load) for state in used)
        if self._supersedes:
            self._supersede(resumed, used)
        return hit, written

    def _find_state(self, states: Sequence[State], count: int, other_hit: int) -> State | None:
        """The last of the first `count` states that one of the two caches has."""
        for index in reversed(range(count)):
            state = states[index]
            if state in self._states or position_of(state) <= other_hit:
                return state
        return None

    def _use(self, state: State, number: int, load: Load) -> float:
        """Returns the size that had to be written."""
        before = self._states.pop(state, None)
        size = load.state_size * (self._share if position_of(state) <= load.common else 1)
        self._states[state] = _Stored(number, before.size if before else size)
        return 0.0 if before else size

    def _supersede(self, resumed: State | None, used: list[State]) -> None:
        """The rules of `scheduler/conversations/superseder.py`."""
        if resumed is not None and resumed in self._continued:
            self._forks.add(resumed)
        if not used or used[-1] == resumed:
            return
        self._before[used[-1]] = used[:-1]
        if resumed is not None:
            self._continued.add(resumed)
            for state in self._before.pop(resumed, ()):
                if state in self._states and state not in self._forks:
                    heapq.heappush(self._superseded, (self._states[state], state))

    def _evict(self) -> None:
        """One state, or blocks of the oldest owner; or else the next request becomes the oldest."""
        oldest = self._oldest
        first, end, load = self._first[oldest], self._end[oldest], self._loads[oldest]
        has_state = bool(self._states) and next(iter(self._states.values())).user == oldest
        self.has_evicted = True
        if first >= end and not has_state:
            self._oldest += 1
        elif self._superseded and goes_first(self._age(self._superseded[0][0].user), self._age(oldest)):
            stored, state = heapq.heappop(self._superseded)
            if self._states.get(state) is stored:
                self._free += self._states.pop(state).size
        elif has_state:
            self._free += self._states.popitem(last=False)[1].size
        else:
            blocks = math.ceil(-self._free / load.block_size) if load.block_size else end
            self._end[oldest] = max(first, end - blocks)
            self._free += self._size(load, self._end[oldest], end)

    def _age(self, user: int) -> float:
        return self.written[-1] - self.written[user]

"""Plays requests on a store whose engines write back. A request and a copy take no time.

An engine's *dirty* blocks are those that it has used since they were last in its margin. They form an LRU cache that is smaller
than the engine's cache by the margin, and the store gets what this cache evicts. So the store may have any parts of a prompt,
whereas a `Cache` always has a prefix. The store keeps these parts as *extents*: adjacent blocks that were last used together.

`machine_code.py` compiles the methods of `WriteBackStore` for a long trace. So they use only numbers and arrays.
"""

from __future__ import annotations

import math
import mmap
from array import array
from collections.abc import Sequence
from itertools import pairwise

from kvledger.analysis.sizing.cache import Loads
from kvledger.analysis.sizing.overlaps import ROOT, Overlaps
from kvledger.margin import faded, margin

NO_EXTENT = 0


class Engines:
    """The overlaps among each engine's requests, by the requests' numbers in the whole trace."""

    def __init__(self, requests: int) -> None:
        # For each engine. Engine 0 stands for all engines without a cache.
        self.cache_tokens = array("d", [0])
        self.first_request = array("q", [0])
        # For each request:
        self.engine = array("i", [0]) * requests
        self.next_request = array("i", [requests]) * requests
        self.first_run = array("i", [0]) * requests
        self.end_run = array("i", [0]) * requests
        # For each run:
        self.holder = array("i")
        self.run_end = array("i")  # a position

    def add(self, cache_tokens: float, numbers: Sequence[int], overlaps: Overlaps) -> None:
        for number, (first, end) in zip(numbers, pairwise(overlaps.first_run), strict=True):
            self.engine[number] = len(self.cache_tokens)
            self.first_run[number] = len(self.holder) + first
            self.end_run[number] = len(self.holder) + end
        for number, later in pairwise(numbers):
            self.next_request[number] = later
        self.cache_tokens.append(cache_tokens)
        self.first_request.append(numbers[0])
        self.holder.extend(numbers[holder] for holder in overlaps.holder)
        self.run_end.extend(overlaps.position[place] for place in overlaps.run_end)


def find_paths(overlaps: Overlaps) -> array[int]:
    """Splits the tree of places into heavy paths, and returns the first place of each place's path.

    A path and a position name a block. A prompt lies on few paths, however many turns it has.
    """
    parent = overlaps.parent
    places = sorted(range(1, len(parent)), key=overlaps.position.__getitem__)
    weight = array("i", [1]) * len(parent)
    for place in reversed(places):
        weight[parent[place]] += weight[place]
    paths = array("i", range(len(parent)))
    for place in places:
        if parent[place] != ROOT and 2 * weight[place] >= weight[parent[place]]:
            paths[place] = paths[parent[place]]
    return paths


def _zeros(count: int) -> memoryview:
    """Takes memory only where it is written. Compiled code cannot grow an array, and its lists are several times slower."""
    return memoryview(mmap.mmap(-1, 4 * count, mmap.MAP_PRIVATE)).cast("i")


class WriteBackStore:
    """For models with only full attention. `hits_above` are those of a faster tier. The results are as in `Cache`."""

    def __init__(
        self,
        loads: Loads,
        size: float,
        own_hits: array[int],
        engines: Engines,
        paths: array[int],
        hits_above: array[int] | None = None,
    ) -> None:
        overlaps = loads.overlaps
        requests = len(own_hits)
        self.hits = array("q", [0]) * requests
        self.hit_tokens = array("d", [0]) * (requests + 1)
        self.written = array("d", [0]) * (requests + 1)
        self.read = array("d", [0]) * (requests + 1)
        self.read_above = array("d", [0]) * (requests + 1)

        self._token_sizes = loads.token_sizes
        self._block_tokens = overlaps.block_tokens
        self._prompt_place = overlaps.prompt_place
        self._end_place = overlaps.end_place
        self._position = overlaps.position
        self._parent = overlaps.parent
        self._made_by = overlaps.made_by
        self._paths = paths
        self._own_hits = own_hits
        self._hits_above = hits_above or own_hits
        self._cache_tokens = engines.cache_tokens
        self._engine = engines.engine
        self._next_request = engines.next_request
        self._first_run = engines.first_run
        self._end_run = engines.end_run
        self._holder = engines.holder
        self._run_end = engines.run_end

        # For each engine:
        self._oldest_request = engines.first_request[:]
        self._dirty_tokens = array("q", [0]) * len(engines.cache_tokens)
        self._largest_load = array("d", [0]) * len(engines.cache_tokens)
        # These blocks of each holder are dirty:
        self._first_dirty = array("i", [0]) * requests
        self._end_dirty = array("i", [0]) * requests

        self._free = float(size)
        self._written = 0.0
        # An extent is in two linked lists: that of its path by position, and that of the store by age. It may be empty.
        self._lowest = array("i", [NO_EXTENT]) * len(paths)
        self._oldest = NO_EXTENT
        self._newest = NO_EXTENT
        self._extents = 0
        # Each request causes at most three uses: its load, a save of some holder's end, and the save of its own rest.
        # A use splits at most one extent, and adds one on each of at most log2(places) + 1 paths.
        most = 1 + 3 * requests * (1 + len(paths).bit_length())
        self._path = _zeros(most)
        self._first = _zeros(most)
        self._end = _zeros(most)
        self._higher = _zeros(most)
        self._newer = _zeros(most)

    def play(self) -> None:
        for number in range(len(self.hits)):
            own_hit = self._own_hits[number]
            hit = self._look_up(number, own_hit)
            self._use(number, own_hit, hit)
            if self._engine[number]:
                self._serve(number, own_hit, hit)
            else:
                self._use(number, own_hit, self._position[self._end_place[number]])
            self._evict()

            block_size = self._token_sizes[number] * self._block_tokens[number]
            hit_above = min(hit, self._hits_above[number])
            self.hits[number] = hit
            self.hit_tokens[number + 1] = self.hit_tokens[number] + hit * self._block_tokens[number]
            self.written[number + 1] = self._written
            self.read[number + 1] = self.read[number] + (hit - hit_above) * block_size
            self.read_above[number + 1] = self.read_above[number] + (hit_above - own_hit) * block_size

    # -- the engines -----------------------------------------------------------

    def _serve(self, number: int, own_hit: int, hit: int) -> None:
        engine = self._engine[number]
        cache = self._cache_tokens[engine]
        block_tokens = self._block_tokens[number]
        blocks = self._position[self._end_place[number]]
        for run in range(self._first_run[number], self._end_run[number]):
            holder = self._holder[run]
            taken = min(self._run_end[run], self._end_dirty[holder]) - self._first_dirty[holder]
            self._dirty_tokens[engine] -= max(0, taken) * self._block_tokens[holder]
            self._first_dirty[holder] = self._run_end[run]
        # A load takes all its blocks at once, so the dirty blocks that it evicts are lost.
        lost_tokens = self._dirty_tokens[engine] - max(0.0, cache - hit * block_tokens)
        self._end_dirty[number] = blocks
        self._dirty_tokens[engine] += blocks * block_tokens
        earlier_load = faded(self._largest_load[engine], (blocks - own_hit) * block_tokens, cache)
        self._largest_load[engine] = max(earlier_load, (hit - own_hit) * block_tokens)
        self._shrink(engine, cache - margin(self._largest_load[engine], cache), lost_tokens)

    def _shrink(self, engine: int, most_dirty_tokens: float, lost_tokens: float) -> None:
        """The oldest dirty blocks leave. The first of them are lost, and the others are saved."""
        while self._dirty_tokens[engine] > most_dirty_tokens:
            excess = self._dirty_tokens[engine] - most_dirty_tokens
            holder = self._oldest_request[engine]
            block_tokens = self._block_tokens[holder]
            end = self._end_dirty[holder]
            first = max(self._first_dirty[holder], end - math.ceil(excess / block_tokens))
            if first >= end:
                self._oldest_request[engine] = self._next_request[holder]
                continue
            self._end_dirty[holder] = first
            self._dirty_tokens[engine] -= (end - first) * block_tokens
            self._use(holder, first, end - max(0, math.ceil(lost_tokens / block_tokens)))
            lost_tokens -= (end - first) * block_tokens

    # -- the store -------------------------------------------------------------

    def _look_up(self, number: int, own_hit: int) -> int:
        """The position of the first block behind the engine's own hit that the store lacks."""
        place = self._prompt_place[number]
        hit = self._position[place]
        while self._position[place] > own_hit:
            path = self._paths[place]
            reached = max(own_hit, self._position[self._parent[path]])
            extent = self._lowest[path]
            while extent != NO_EXTENT and self._first[extent] <= reached < self._position[place]:
                reached = max(reached, self._end[extent])
                extent = self._higher[extent]
            if reached < self._position[place]:
                hit = reached
            place = self._parent[path]
        return hit

    def _use(self, number: int, first: int, end: int) -> None:
        """Writes or renews these blocks of a request, from the last to the first."""
        place = self._end_place[number]
        while first < end:
            path = self._paths[place]
            place = self._parent[path]
            begin = max(first, self._position[place])
            if begin < end:
                new = self._replace(path, begin, end) * self._block_size(path)
                self._written += new
                self._free -= new
                end = begin

    def _replace(self, path: int, first: int, end: int) -> int:
        """Moves these blocks from their extents into a new extent. Returns how many of them the store has lacked."""
        lacked = end - first
        lower = NO_EXTENT
        extent = self._lowest[path]
        while extent != NO_EXTENT and self._first[extent] < end:
            its_first, its_end = self._first[extent], self._end[extent]
            lacked -= max(0, min(end, its_end) - max(first, its_first))
            if its_end > end:
                if its_first < first:
                    lower = self._insert(path, its_first, first, lower, extent, extent)
                self._first[extent] = end
                break
            self._end[extent] = max(its_first, min(its_end, first))
            if self._end[extent] > its_first:
                lower = extent
            extent = self._higher[extent]
        self._insert(path, first, end, lower, extent, self._newest)
        return lacked

    def _insert(self, path: int, first: int, end: int, lower: int, higher: int, older: int) -> int:
        self._extents += 1
        extent = self._extents
        self._path[extent] = path
        self._first[extent] = first
        self._end[extent] = end
        self._higher[extent] = higher
        self._newer[extent] = self._newer[older]
        self._newer[older] = extent
        if older == self._newest:
            self._newest = extent
        if lower == NO_EXTENT:
            self._lowest[path] = extent
        else:
            self._higher[lower] = extent
        return extent

    def _evict(self) -> None:
        while self._free < 0:
            extent = self._oldest
            blocks = self._end[extent] - self._first[extent]
            if blocks:
                block_size = self._block_size(self._path[extent])
                blocks = min(blocks, math.ceil(-self._free / block_size))
                self._end[extent] -= blocks
                self._free += blocks * block_size
            elif extent == self._newest:  # the store is empty, and the rest is a rounding error
                return
            else:
                self._oldest = self._newer[extent]

    def _block_size(self, path: int) -> float:
        number = self._made_by[path]
        return self._token_sizes[number] * self._block_tokens[number]

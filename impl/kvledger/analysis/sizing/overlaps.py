"""Finds which earlier requests have last used the blocks of each request. That does not depend on a cache's size.

The last request that has used a block *owns* the block. A request owns the end of its prompt, because later requests take its
first blocks over. So a cache moves a few *runs* of blocks for a request, instead of each block.

A *place* is a prefix where a prompt or an answer ends, or where two prompts part. Only a place can have a state.
"""

from array import array
from collections.abc import Callable

from xxhash import xxh3_64_intdigest

from kvledger.analysis.sizing.trace import Request
from kvledger.scheduler.request_log.format import ID_BYTES

ROOT = 0
"""The place of the empty prefix."""
PROGRESS_EVERY = 4096


class Overlaps:
    """Requests, runs and places are indexes of arrays, so that millions fit into memory. Positions count blocks."""

    def __init__(self) -> None:
        # For each request:
        self.block_tokens = array("q")
        self.prompt_place = array("q")
        self.end_place = array("q")  # behind the answer, if that is stored
        self.first_run = array("q", [0])
        # For each run, in the prompt's order:
        self.holder = array("q")
        self.run_end = array("q")  # a place
        # For each place:
        self.position = array("q", [0])
        self.parent = array("q", [ROOT])
        self.made_by = array("q", [0])


def find_overlaps(
    count: int, request_at: Callable[[int], Request], advance: Callable[[int], None] = lambda _: None
) -> Overlaps:
    """`advance` hears how many requests are done."""
    finder = _Finder(request_at)
    for number in range(count):
        if number % PROGRESS_EVERY == 0:
            advance(number)
        finder.add(number)
    return finder.found


class _Finder:
    def __init__(self, request_at: Callable[[int], Request]) -> None:
        self.found = Overlaps()
        self._request_at = request_at
        self._holders: dict[int, int] = {}  # by the prefix that ends with the first block which a request still owns
        self._places = {_prefix(b"", 0): ROOT}

    def add(self, number: int) -> None:
        found = self.found
        request = self._request_at(number)
        ids = request.ids
        blocks = request.blocks
        end = self._take_over(ids, blocks)
        if found.position[end] < blocks:
            end = self._new_place(ids, blocks, parent=end)
        if ids:
            self._holders[_prefix(ids, 1)] = number
        prompt = min(blocks, request.tokens // request.block_tokens)
        found.prompt_place.append(self._place(ids, prompt, end))
        found.end_place.append(end)
        found.block_tokens.append(request.block_tokens)
        found.first_run.append(len(found.holder))

    def _take_over(self, ids: bytes, blocks: int) -> int:
        """Adds the request's runs, and returns the place where they end."""
        found = self.found
        place = ROOT
        shared = 0
        while shared < blocks and (holder := self._holders.pop(_prefix(ids, shared + 1), None)) is not None:
            place = found.end_place[holder]
            shared = found.position[place]
            if self._places.get(_prefix(ids, shared)) != place:  # the holder keeps its end
                earlier = self._request_at(holder).ids
                shared = _shared_blocks(ids, earlier)
                self._holders[_prefix(earlier, shared + 1)] = holder
                place = self._place(ids, shared, place)
            found.holder.append(holder)
            found.run_end.append(place)
        return place

    def _place(self, ids: bytes, position: int, later: int) -> int:
        """Finds or makes the place at this position, on the way to the place `later`."""
        found = self.found
        if found.position[later] == position:
            return later
        place = self._places.get(_prefix(ids, position))
        if place is None:
            while found.position[found.parent[later]] > position:
                later = found.parent[later]
            place = self._new_place(ids, position, found.parent[later])
            found.parent[later] = place
        return place

    def _new_place(self, ids: bytes, position: int, parent: int) -> int:
        found = self.found
        place = len(found.position)
        self._places[_prefix(ids, position)] = place
        found.position.append(position)
        found.parent.append(parent)
        found.made_by.append(len(found.end_place))
        return place


def _prefix(ids: bytes, blocks: int) -> int:
    return xxh3_64_intdigest(ids[: blocks * ID_BYTES])


def _shared_blocks(one: bytes, other: bytes) -> int:
    size = min(len(one), len(other))
    difference = int.from_bytes(one[:size]) ^ int.from_bytes(other[:size])
    return (8 * size - difference.bit_length()) // (8 * ID_BYTES)

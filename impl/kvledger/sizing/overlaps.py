"""Finds which earlier requests have last used the blocks of each request. That does not depend on a cache's size.

The last request that has used a block *owns* the block. A request owns the end of its prompt, because later requests take its
first blocks over. So a cache moves a few runs of blocks for a request, instead of each block.
"""

from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

import xxhash

from kvledger.sizing.sample import ID_BYTES, Request

State = tuple[int, int]
"""A position in blocks, and a digest of the blocks before it."""
position_of = itemgetter(0)


class Overlap(NamedTuple):
    runs: list[tuple[int, int]]
    """The number of each earlier owner, and where its run ends, in the prompt's order."""
    states: list[State]
    """Where this or an earlier request may have stored a state of this prompt, in the prompt's order."""


def find_overlaps(requests: Sequence[Request]) -> list[Overlap]:
    owners: dict[State, int] = {}  # by the prefix that ends with the first block which a request still owns
    overlaps: list[Overlap] = []
    for number, request in enumerate(requests):
        overlap = Overlap([], [])
        begin = 0
        while begin < request.blocks and (owner := owners.pop(prefix(request, begin + 1), None)) is not None:
            earlier, known = requests[owner], overlaps[owner].states
            end = _shared_blocks(request.ids, earlier.ids)
            if end < earlier.blocks:
                owners[prefix(earlier, end + 1)] = owner
            overlap.runs.append((owner, end))
            overlap.states.extend(known[states_up_to(known, begin) : states_up_to(known, end)])
            begin = end
        for position in {begin, request.tokens // request.block_tokens, request.blocks} - {0}:
            index = states_up_to(overlap.states, position)
            if not index or position_of(overlap.states[index - 1]) != position:
                overlap.states.insert(index, prefix(request, position))
        if request.ids:
            owners[prefix(request, 1)] = number
        overlaps.append(overlap)
    return overlaps


def states_up_to(states: Sequence[State], position: int) -> int:
    """How many states lie at or before this position."""
    return bisect_right(states, position, key=position_of)


def prefix(request: Request, blocks: int) -> State:
    return blocks, xxhash.xxh3_64_intdigest(request.ids[: blocks * ID_BYTES])


def _shared_blocks(one: bytes, other: bytes) -> int:
    size = min(len(one), len(other))
    if one[:size] == other[:size]:
        return size // ID_BYTES
    difference = int.from_bytes(one[:size]) ^ int.from_bytes(other[:size])
    return (8 * size - difference.bit_length()) // (8 * ID_BYTES)

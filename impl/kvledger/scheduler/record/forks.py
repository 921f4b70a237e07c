"""Finds the very token at which a prompt leaves the recent prompts. Ids can show only its block."""

from bisect import bisect
from itertools import compress, count
from operator import ne

MOST_BLOCKS = 256


class Forks:
    """Keeps the first missed block of recent requests, in memory only."""

    def __init__(self) -> None:
        self._blocks: list[tuple[bytes, list[int]]] = []
        """Sorted, so the most similar block is a neighbour."""

    def first_difference(self, parent: bytes, block: list[int]) -> int | None:
        """`parent` names all that stands before the block. None if no recent request had other tokens there."""
        if len(self._blocks) >= MOST_BLOCKS:
            self._blocks.clear()
        index = bisect(self._blocks, (parent, block))
        neighbours = self._blocks[max(0, index - 1) : index + 1]
        self._blocks.insert(index, (parent, block))
        counts = [_equal_tokens(block, other) for other_parent, other in neighbours if other_parent == parent]
        return max(counts) if counts and max(counts) < len(block) else None


def _equal_tokens(one: list[int], other: list[int]) -> int:
    differences = compress(count(), map(ne, one, other))
    return next(differences, min(len(one), len(other)))

"""Finds the first token at which a prompt differs from recent prompts.

The request log has only ids of whole blocks, which could show no more than the block of that token.
"""

from bisect import bisect
from itertools import compress, count
from operator import ne

MOST_BLOCKS = 256


class Forks:
    """Remembers the tokens of each recent request's first missed block, to compare later requests with them.

    These tokens stay in memory, and never reach the request log.
    """

    def __init__(self) -> None:
        self._blocks: list[tuple[bytes, list[int]]] = []
        """Sorted, so the most similar block is a neighbour."""

    def first_difference(self, parent: bytes, block: list[int]) -> int | None:
        """The index of the first token in `block` that no recent request shares, and remember the block.

        Only blocks with the same `parent` are compared, which names all that stands before the block. Returns None if
        there is no such block, or if one of them has all these tokens.
        """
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

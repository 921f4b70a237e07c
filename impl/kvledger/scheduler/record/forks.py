"""Finds the very token at which a prompt leaves the recent prompts. Ids can show only its block."""

from array import array
from bisect import bisect

MOST_BLOCKS = 256


class Forks:
    """Keeps the first missed block of recent requests, in memory only."""

    def __init__(self) -> None:
        self._blocks: list[tuple[bytes, array[int]]] = []
        """Sorted, so the most similar block is a neighbour."""

    def equal_tokens(self, parent: bytes, block: "array[int]") -> int | None:
        """`parent` names all that stands before the block. None if no recent request has missed a block there."""
        if len(self._blocks) >= MOST_BLOCKS:
            self._blocks.clear()
        index = bisect(self._blocks, (parent, block))
        neighbours = self._blocks[max(0, index - 1) : index + 1]
        self._blocks.insert(index, (parent, block))
        counts = [_equal_tokens(block, other) for other_parent, other in neighbours if other_parent == parent]
        return max(counts, default=None)


def _equal_tokens(one: "array[int]", other: "array[int]") -> int:
    count = min(len(one), len(other))
    difference = int.from_bytes(one[:count]) ^ int.from_bytes(other[:count])
    token_bits = 8 * one.itemsize
    return (count * token_bits - difference.bit_length()) // token_bits

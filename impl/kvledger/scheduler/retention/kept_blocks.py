"""The blocks that some hold has.

Each turn of a conversation holds all blocks of the turn before it. So whole stretches of blocks are counted, and single blocks
only when a stretch comes or goes.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

STRETCH = 64


class KeptBlocks:
    """`remove` takes the same names as an earlier `add`."""

    def __init__(self) -> None:
        self._stretches: Counter[tuple[bytes, ...]] = Counter()
        self.blocks: Counter[bytes] = Counter()
        """How many different stretches have each block."""

    def add(self, names: Sequence[bytes]) -> None:
        for stretch in _stretches(names):
            holds = self._stretches[stretch]
            self._stretches[stretch] = holds + 1
            if not holds:
                self.blocks.update(stretch)

    def remove(self, names: Sequence[bytes]) -> None:
        for stretch in _stretches(names):
            if not _count_down(self._stretches, stretch):
                for name in stretch:
                    _count_down(self.blocks, name)


def _stretches(names: Sequence[bytes]) -> Iterator[tuple[bytes, ...]]:
    return (tuple(names[first : first + STRETCH]) for first in range(0, len(names), STRETCH))


def _count_down[T](counts: Counter[T], item: T) -> int:
    """Returns the new count."""
    left = counts.pop(item) - 1
    if left:
        counts[item] = left
    return left

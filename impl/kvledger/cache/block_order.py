"""One list of a request's blocks over all cache groups, in the order in which they become full.

vLLM has a block table per group, and groups may have blocks of different sizes. The ledger knows one list: a prefix of it is
what a request has computed, whatever groups the model has.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, overload

T = TypeVar("T")


class Order:
    """How the blocks of groups with so many tokens a block (`sizes`) follow each other."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self.tokens = math.lcm(*sizes)
        """After so many tokens a block of every group ends, and the order begins again."""
        blocks = sorted((end, g) for g, size in enumerate(sizes) for end in range(size, self.tokens + 1, size))
        self._ends = [end for end, _ in blocks]
        self._places = [(g, end // sizes[g] - 1) for end, g in blocks]
        self._columns = {place: column for column, place in enumerate(self._places)}
        self.width = len(blocks)
        """Blocks of all groups within `tokens` tokens."""
        self._per_round = [self.tokens // size for size in sizes]

    def count(self, tokens: int) -> int:
        """Blocks that are full with so many tokens."""
        rounds, rest = divmod(tokens, self.tokens)
        return rounds * self.width + bisect_right(self._ends, rest)

    def end(self, count: int) -> int:
        """Tokens with which the first `count` blocks are full."""
        rounds, rest = divmod(count, self.width)
        return rounds * self.tokens + (self._ends[rest - 1] if rest else 0)

    def place(self, index: int) -> tuple[int, int]:
        """Group, and index within it, of the block at `index`."""
        rounds, rest = divmod(index, self.width)
        group, i = self._places[rest]
        return group, rounds * self._per_round[group] + i

    def index(self, group: int, number: int) -> int:
        """The opposite of `place`."""
        rounds, rest = divmod(number, self._per_round[group])
        return rounds * self.width + self._columns[group, rest]

    def weave(self, wanted: range, run: Callable[[int, int, int], Sequence[T]]) -> list[T]:
        """These members, from the groups' own lists: whole slices at a time, for there may be 100,000."""
        if not wanted:
            return []
        width = self.width
        first, last = wanted[0] // width, wanted[-1] // width + 1
        parts = [run(group, first * n, last * n) for group, n in enumerate(self._per_round)]
        woven: list[Any] = [None] * ((last - first) * width)
        for column, (group, i) in enumerate(self._places):
            members = parts[group][i :: self._per_round[group]]
            woven[column : column + len(members) * width : width] = members
        return woven[wanted[0] - first * width : wanted[-1] + 1 - first * width : wanted.step]


class Woven(Sequence[T]):
    """The first `length` members of the one list; `run(group, start, stop)` has a group's own. Looked up when asked for: a
    request has many blocks, a step needs few."""

    def __init__(self, order: Order, length: int, run: Callable[[int, int, int], Sequence[T]]) -> None:
        self._order = order
        self._length = length
        self._run = run

    def __len__(self) -> int:
        return self._length

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> list[T]: ...

    def __getitem__(self, index: int | slice) -> T | list[T]:
        if isinstance(index, slice):
            return self._order.weave(range(self._length)[index], self._run)
        group, i = self._order.place(range(self._length)[index])
        return self._run(group, i, i + 1)[0]

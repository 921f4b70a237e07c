"""Finds text that an earlier request has had, although the prompt before that text is not known."""

from bisect import bisect_left
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvledger.sizing.format import MARK_EVERY, POSITION_BITS, WINDOW, Prefill

LONGEST_GAP = 10 * MARK_EVERY
"""Text has hardly any longer gap between two marks. An image has."""
_POSITION_BITS = np.uint64(POSITION_BITS)
_POSITION_MASK = np.uint64((1 << POSITION_BITS) - 1)


class Marks(NamedTuple):
    ids: NDArray[np.uint64]
    positions: NDArray[np.int64]

    @classmethod
    def of(cls, prefill: Prefill) -> "Marks":
        marks = np.frombuffer(prefill.marks, "<u8")
        return cls(marks >> _POSITION_BITS, (marks & _POSITION_MASK).view(np.int64))


class KnownText(NamedTuple):
    """The known marks in a stretch of a prompt. The middle mark stands for all of them, because a few may be known by chance."""

    tokens: int
    last_position: int
    begins_at_once: bool
    """Whether the stretch's first mark is known."""
    middle_id: np.uint64
    middle_position: int
    middle_owner: int

    def shift_from(self, earlier: Prefill) -> int:
        """How far the text has moved towards the prompt's end since the request `middle_owner`."""
        marks = Marks.of(earlier)
        positions: list[int] = marks.positions[marks.ids == self.middle_id].tolist()
        return min((self.middle_position - position for position in positions), key=abs, default=0)


def known_text(marks: Marks, owners: NDArray[np.uint64], begin: int, end: int) -> KnownText | None:
    """Looks at the tokens from `begin` up to `end`. `owners` has the earlier owner of each mark."""
    positions = marks.positions.data
    first = bisect_left(positions, begin)
    last = bisect_left(positions, end - WINDOW + 1)
    (known,) = owners[first:last].nonzero()
    if not len(known):
        return None
    middle = first + int(known[len(known) // 2])
    return KnownText(
        tokens=_tokens(marks.positions[first:last], known, begin, end),
        last_position=positions[first + known[-1]],
        begins_at_once=not known[0],
        middle_id=marks.ids[middle],
        middle_position=positions[middle],
        middle_owner=int(owners[middle]),
    )


def _tokens(positions: NDArray[np.int64], known: NDArray[np.intp], begin: int, end: int) -> int:
    """Each token counts like its nearest mark."""
    gaps = np.empty(len(positions) + 1, np.int64)
    gaps[1:-1] = positions[1:] - positions[:-1]
    gaps[0] = 2 * (positions[0] - begin)  # no other mark shares the two outer gaps
    gaps[-1] = 2 * (end - positions[-1])
    gaps = np.minimum(gaps, LONGEST_GAP)
    around = gaps[:-1] + gaps[1:]
    return int(around[known].sum()) // 2

"""Tells how a prompt differs from the earlier prompt that had its text, because each kind of change has another remedy."""

from array import array
from collections.abc import Sequence
from itertools import accumulate

from kvledger.analysis.misses.causes import Pattern, Position
from kvledger.scheduler.request_log.format import (
    FINE_TOKENS,
    ID_BYTES,
    MARK_EVERY,
    MOST_TOKENS,
    POSITION_BITS,
    WINDOW,
    Prefill,
)

SMALL_SHIFT = 2 * WINDOW
"""Positions of marks are rounded, and a nonce varies in its length."""
NEAR = 3 * MARK_EVERY
"""So many tokens nearly always have a mark."""
MOST_TEXT = 0.8
FIRST_MARKS = 32
"""A reordering shows right after the change, however long the conversation goes on."""
OUT_OF_ORDER = 0.2
ALIKE = slice(2, 18)


def pattern_of(
    marks: bytes, earlier: Prefill, earlier_end: int, change: Position, known_end: int, shift: int
) -> Pattern:
    """`known_end` is the end of the prompt's known prefix. Its known text has moved by `shift` since the earlier prompt."""
    has_moved = abs(shift) > SMALL_SHIFT
    begins_like_other_version = not has_moved and known_end >= change.end + FINE_TOKENS
    plain = Pattern.REMOVED if shift < 0 else Pattern.OTHER
    if not has_moved and not begins_like_other_version and _goes_on_alike(marks, earlier.marks):
        return plain

    begin = max(known_end, change.end) + WINDOW
    own = _positions(marks, begin)
    before = _positions(earlier.marks, change.end + WINDOW)
    common = sorted(filter(before.__contains__, own), key=own.__getitem__)
    if not common:
        return plain
    places = [before[mark] for mark in common]
    keeps_text = len(common) >= MOST_TEXT * len(before)
    if (keeps_text and begins_like_other_version) or (2 * len(common) > len(before) and _is_out_of_order(places)):
        return Pattern.REORDERED
    # Another version of a prompt goes on right after the change, or keeps the earlier prompt's end, or has little else.
    is_version = own[common[0]] < begin + NEAR or max(places) >= earlier_end - NEAR
    if not (is_version or keeps_text or len(common) >= MOST_TEXT * len(own)):
        return Pattern.PASSAGE
    return Pattern.NEW_BEGINNING if has_moved and change.first < FINE_TOKENS <= earlier.hit else plain


def _goes_on_alike(marks: bytes, earlier_marks: bytes) -> bool:
    """A fast test for the commonest case, a nonce. It takes one byte of each mark's id, and skips the marks at the change."""
    ids, earlier_ids = (one[ID_BYTES - 1 :: ID_BYTES] for one in (marks, earlier_marks))
    return len(ids) >= ALIKE.stop and ids[ALIKE] in earlier_ids


def _positions(marks: bytes, begin: int) -> dict[int, int]:
    """The first position of each mark, from `begin` on."""
    numbers = array("Q", marks)
    numbers.reverse()
    return {mark >> POSITION_BITS: position for mark in numbers if (position := mark % MOST_TOKENS) >= begin}


def _is_out_of_order(places: Sequence[int]) -> bool:
    """A few marks may be out of order because a text repeats itself."""
    first = places[:FIRST_MARKS]
    displaced = sum(place < latest - SMALL_SHIFT for place, latest in zip(first, accumulate(first, max), strict=True))
    return displaced >= OUT_OF_ORDER * len(first)

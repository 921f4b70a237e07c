"""Finds what each request shares with earlier requests. Requests count from 1, and positions count tokens.

It works on arrays for a batch of requests, because one call of NumPy costs more than hundreds of ids.
"""

import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import xxhash

from kvledger.analysis.misses.seen import NOBODY, Numbers, Seen
from kvledger.analysis.sizing.trace import Request
from kvledger.scheduler.request_log.format import ID_BYTES, MARK_EVERY, POSITION_BITS, WINDOW, Prefill

LONGEST_GAP = 10 * MARK_EVERY
"""Text has hardly any longer gap between two marks. An image has."""


class LoggedRequest(NamedTuple):
    number: int
    request: Request
    prefill: Prefill


class Prefix(NamedTuple):
    """The longest prefix that an earlier request or the store has had."""

    end: int
    holder: int
    is_whole_prompt: bool
    """Whether the prefix covers the holder's prompt, as far as ids can tell."""
    of_holder: int
    """So many tokens are surely the holder's."""


class KnownText(NamedTuple):
    """The known marks behind the prefix. The middle mark stands for all of them, because a few may be known by chance."""

    tokens: int
    last_position: int
    begins_at_once: bool
    """Whether the first mark behind the prefix is known."""
    middle_id: int
    middle_position: int
    middle_holder: int


class Match(NamedTuple):
    prefix: Prefix
    text: KnownText | None
    """Known under the same weights, adapter and salt."""
    text_elsewhere: KnownText | None
    """Known only under others."""


class _Entries(NamedTuple):
    """The ids or marks of a batch. A *row* is a request's index in the batch."""

    ids: Numbers
    rows: Numbers
    positions: Numbers


class Matcher:
    """Takes the batches of a trace in their order."""

    def __init__(self, requests: int, trace_bytes: int) -> None:
        self._seen = Seen(2 * trace_bytes // ID_BYTES)
        self._tokens = np.zeros(requests + 1, np.int64)
        self._with_answer = np.zeros(requests + 1, np.int64)

    def match(self, batch: Sequence[LoggedRequest]) -> Iterator[Match]:
        numbers = np.array([one.number for one in batch])
        self._tokens[numbers] = [one.request.tokens for one in batch]
        self._with_answer[numbers] = [one.request.tokens + one.request.output_tokens for one in batch]
        prefixes = self._prefixes(batch, numbers)

        marks = _marks([one.prefill.marks for one in batch])
        keys = np.array([_keys_number(one.prefill.weights, one.prefill.adapter, one.prefill.tenant) for one in batch])
        holders = self._seen.take_over(marks.ids ^ keys[marks.rows], numbers[marks.rows])
        holders_elsewhere = self._seen.take_over(marks.ids, numbers[marks.rows])
        holders_elsewhere[holders != NOBODY] = NOBODY

        begins = np.array([prefix.end for prefix in prefixes])
        texts = _known_texts(marks, holders, begins, self._tokens[numbers])
        texts_elsewhere = _known_texts(marks, holders_elsewhere, begins, self._tokens[numbers])
        for row, prefix in enumerate(prefixes):
            yield Match(prefix, texts.get(row), texts_elsewhere.get(row))

    def _prefixes(self, batch: Sequence[LoggedRequest], numbers: Numbers) -> list[Prefix]:
        tokens = self._tokens[numbers]
        block_tokens = np.array([one.request.block_tokens for one in batch])
        fine_tokens = np.array([one.prefill.fine_tokens for one in batch])
        first_fine = np.array([one.prefill.first_fine for one in batch])
        blocks = _blocks([one.request.ids for one in batch], np.ones_like(tokens), block_tokens)
        fine_blocks = _blocks([one.prefill.fine_ids for one in batch], first_fine, fine_tokens)

        ends = np.zeros_like(tokens)
        holders = np.zeros_like(tokens)
        # Some fine ids equal the other ids. They are inverted, or a request would find its own ids.
        for ids, rows, positions in (blocks, fine_blocks._replace(ids=~fine_blocks.ids)):
            earlier = self._seen.take_over(ids, numbers[rows])
            (known,) = np.nonzero((earlier != NOBODY) & (positions > ends[rows]) & (positions <= tokens[rows]))
            ends[rows[known]] = positions[known]  # the last value of a row stays
            holders[rows[known]] = earlier[known]

        of_holders = ends.tolist()
        in_store = np.minimum([_found(one.prefill) for one in batch], tokens)
        is_lost = ends > in_store
        ends = np.maximum(ends, in_store)
        is_whole_prompt = (holders != NOBODY) & (self._tokens[holders] < ends + fine_tokens + WINDOW)
        # The last tokens of the holder's prompt or answer have no id, and share the fate of the tokens before them.
        holder_ends = np.where(ends > self._tokens[holders], self._with_answer[holders], self._tokens[holders])
        ends = np.where(is_lost & (holder_ends < ends + fine_tokens), np.clip(holder_ends, ends, tokens), ends)
        return list(map(Prefix, ends.tolist(), holders.tolist(), is_whole_prompt.tolist(), of_holders))


def _found(prefill: Prefill) -> int:
    """Up to where vLLM's cache or the store had the prompt."""
    return max(prefill.hit + prefill.replayed if prefill.hit else 0, prefill.stored)


@functools.lru_cache(maxsize=4096)
def _keys_number(weights: str, adapter: str, tenant: str) -> int:
    return xxhash.xxh3_64_intdigest(ascii((weights, adapter, tenant)).encode()) >> 1


def _unpack(packed: Sequence[bytes]) -> tuple[Numbers, Numbers]:
    """The values of all rows, and the row of each value."""
    counts = [len(one) // ID_BYTES for one in packed]
    return np.frombuffer(b"".join(packed), "<i8"), np.repeat(np.arange(len(packed)), counts)


def _blocks(packed: Sequence[bytes], first_blocks: Numbers, block_tokens: Numbers) -> _Entries:
    """A block's position is its end. `first_blocks` count from 1."""
    ids, rows = _unpack(packed)
    row_starts = np.searchsorted(rows, np.arange(len(packed)))
    blocks = np.arange(len(ids)) + (first_blocks - row_starts)[rows]
    return _Entries(ids, rows, blocks * block_tokens[rows])


def _marks(packed: Sequence[bytes]) -> _Entries:
    marks, rows = _unpack(packed)
    return _Entries(marks >> POSITION_BITS, rows, marks & (1 << POSITION_BITS) - 1)


def _known_texts(marks: _Entries, holders: Numbers, begins: Numbers, ends: Numbers) -> dict[int, KnownText]:
    """By row. Only the marks from a row's begin up to its end count."""
    if not holders.any():
        return {}
    is_within = (marks.positions >= begins[marks.rows]) & (marks.positions + WINDOW <= ends[marks.rows])
    ids, rows, positions = (column[is_within] for column in marks)
    holders = holders[is_within]

    # Each token counts like its nearest mark. So two marks share a gap, but the outer marks have their gaps alone.
    is_first = np.diff(rows, prepend=-1) != 0
    is_last = np.diff(rows, append=-1) != 0
    before = np.where(is_first, positions - begins[rows], np.diff(positions, prepend=0) // 2)
    behind = np.where(is_last, ends[rows] - positions, np.diff(positions, append=0) // 2)
    tokens = before.clip(0, LONGEST_GAP // 2) + behind.clip(0, LONGEST_GAP // 2)

    (known,) = holders.nonzero()
    (starts,) = np.diff(rows[known], prepend=-1).nonzero()
    counts = np.diff(starts, append=len(known))
    first = known[starts]
    middle = known[starts + counts // 2]
    last = known[starts + counts - 1]
    sums = np.add.reduceat(tokens[known], starts)
    fields = sums, positions[last], is_first[first], ids[middle], positions[middle], holders[middle]
    texts = map(KnownText, *(field.tolist() for field in fields))
    return dict(zip(rows[first].tolist(), texts, strict=True))


def shift_of(text: KnownText, earlier_marks: bytes) -> int | None:
    """How far the text has moved towards the prompt's end, since the request that had these marks. None if it lacks the text."""
    position_bytes = POSITION_BITS // 8
    wanted = text.middle_id.to_bytes(ID_BYTES - position_bytes, "little", signed=True)
    positions = [int.from_bytes(before[-position_bytes:], "little") for before in earlier_marks.split(wanted)[:-1]]
    return min([text.middle_position - position for position in positions], key=abs, default=None)

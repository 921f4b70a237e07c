"""Splits each request's prefill into its causes. Positions count tokens from the prompt's beginning.

Behind its hit, a prompt has up to three stretches. The store had the first stretch. An earlier request had the same prefix up to the
end of the second stretch. The third stretch has a new prefix, and only marks can tell whether its text is new, too.
"""

import functools
from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from kvledger.misses.causes import Cause, Part, Position
from kvledger.misses.known_text import KnownText, Marks, known_text
from kvledger.misses.seen import Seen
from kvledger.sizing.format import WINDOW, Prefill
from kvledger.sizing.trace import ID_BYTES, Request, Trace

STORE_LACKS_BLOCK = frozenset({"not_stored", "engine_alone", "no_state", "too_short", "too_slow", "disk_too_slow"})
"""With these reasons, the lookup has shown that the store has no more than `Prefill.stored`."""
SMALL_SHIFT = 2 * WINDOW
"""Positions of marks are rounded, and a nonce varies in its length."""


class _Owners(NamedTuple):
    """The requests that have last had a request's ids and marks. Requests count from 1."""

    of_ids: NDArray[np.uint64]
    of_fine_ids: NDArray[np.uint64]
    of_marks: NDArray[np.uint64]
    """Under the same weights, adapter and salt."""
    of_marks_anywhere: NDArray[np.uint64]


class _Prefix(NamedTuple):
    """The longest prefix that an earlier request has had."""

    end: int
    owner: Request | None = None
    is_whole_prompt: bool = False
    """Whether the prefix covers the owner's prompt, as far as ids can tell."""


class Analysis:
    """Call `split` for each request of the trace, in their order."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._seen = Seen(2 * trace.size // ID_BYTES)
        self._changes: dict[bytes, Position] = {}
        """By the id of the block that has the change."""

    def split(self, number: int, request: Request, prefill: Prefill) -> list[Part]:
        """The parts add up to the request's computed tokens."""
        marks = Marks.of(prefill)
        owners = self._take_over(number + 1, request, prefill, marks)
        parts: list[Part] = []
        if prefill.reason != "full_hit":
            prefix = self._known_prefix(request, prefill, owners)
            if prefix.end > prefill.hit:
                parts += _missed_prefix(request, prefill, prefix)
            if text := known_text(marks, owners.of_marks, prefix.end, request.tokens):
                parts += self._changed(request, prefill, prefix, text)
            if owners.of_marks.tobytes() != owners.of_marks_anywhere.tobytes():
                only_elsewhere = owners.of_marks_anywhere * (owners.of_marks == 0)
                if text := known_text(marks, only_elsewhere, prefix.end, request.tokens):
                    parts += self._other_keys(prefill, text)
        rest = request.tokens - prefill.hit - sum([part.tokens for part in parts])
        parts.append(Part(Cause.NEW, "", rest))
        return [part for part in parts if part.tokens > 0]

    def _take_over(self, owner: int, request: Request, prefill: Prefill, marks: Marks) -> _Owners:
        """One call of the table serves all four kinds, because a call costs more than hundreds of ids."""
        blocks = np.frombuffer(request.ids + prefill.fine_ids, "<u8")
        keyed_marks = marks.ids ^ _keys_number(prefill.weights, prefill.adapter, prefill.tenant)
        owners = self._seen.take_over(np.concatenate((blocks, keyed_marks, marks.ids)), owner)
        ids_end = request.blocks
        fine_end = len(blocks)
        marks_end = fine_end + len(keyed_marks)
        return _Owners(owners[:ids_end], owners[ids_end:fine_end], owners[fine_end:marks_end], owners[marks_end:])

    def _known_prefix(self, request: Request, prefill: Prefill, owners: _Owners) -> _Prefix:
        by_ids = _last_known(owners.of_ids, 1, request.block_tokens, request.tokens)
        by_fine_ids = _last_known(owners.of_fine_ids, prefill.first_fine, prefill.fine_tokens, request.tokens)
        end, number = max(by_ids, by_fine_ids)
        in_store = min(max(prefill.hit, prefill.stored), request.tokens)
        if not number:
            return _Prefix(in_store)
        owner = self._trace[number - 1]
        is_whole_prompt = owner.tokens < max(end, in_store) + prefill.fine_tokens + WINDOW
        if is_whole_prompt and end > in_store:  # the owner's last tokens have no id, and share the fate of the others
            end = max(end, min(owner.tokens, request.tokens))
        return _Prefix(max(end, in_store), owner, is_whole_prompt)

    def _changed(self, request: Request, prefill: Prefill, prefix: _Prefix, text: KnownText) -> Iterator[Part]:
        """Known text follows a change if it comes from another version of this prompt. A file that is read twice does not."""
        source = self._trace[text.middle_owner - 1]
        shift = text.shift_from(source.prefill or prefill)
        block = _fine_block(prefill, prefix.end)
        if not shift and text.last_position < block.end:  # equal tokens that fill no block
            return
        shared_blocks = _shared_blocks(request, source)
        if shared_blocks >= prefix.end // request.block_tokens:
            if text.middle_position - shift < block.first - WINDOW:  # the prompt repeats a text of its own prefix
                return
            position = _position_in(block, prefill)
            self._changes[_id_at(request, shared_blocks)] = position
        elif prefix.is_whole_prompt and not (text.begins_at_once and abs(shift) <= SMALL_SHIFT):
            return  # the request only appends to its own conversation
        else:
            position = self._earlier_change(request, source, shared_blocks)
        yield Part(Cause.CHANGED, "", text.tokens, position, shift < -SMALL_SHIFT)

    def _earlier_change(self, request: Request, source: Request, block: int) -> Position:
        """The prompt has gone back to a version that is stored, as to an earlier order of tools. So its hit passes the change."""
        versions = _id_at(request, block), _id_at(source, block)
        positions = [self._changes[version] for version in versions if version and version in self._changes]
        whole_block = Position(block * request.block_tokens, (block + 1) * request.block_tokens)
        return min(positions, default=whole_block)

    def _other_keys(self, prefill: Prefill, text: KnownText) -> Iterator[Part]:
        earlier = self._trace[text.middle_owner - 1].prefill or prefill
        if text.shift_from(earlier):  # equal keys would not have given a hit
            return
        for detail, field in (("weights", "weights"), ("adapter", "adapter"), ("salt", "tenant")):
            if getattr(earlier, field) != getattr(prefill, field):
                yield Part(Cause.OTHER_KEYS, detail, text.tokens)
                return


def _missed_prefix(request: Request, prefill: Prefill, prefix: _Prefix) -> Iterator[Part]:
    if prefill.reason not in STORE_LACKS_BLOCK or prefix.owner is None:
        yield Part(Cause.NOT_LOADED, prefill.reason, prefix.end - prefill.hit)
        return
    begin = min(max(prefill.hit, prefill.stored), prefix.end)
    if prefill.reason == "no_state" and prefix.is_whole_prompt:  # the owner has stored a state at its prompt's end
        begin = prefill.hit
    yield Part(Cause.NOT_LOADED, prefill.reason, begin - prefill.hit)
    yield from _not_in_store(request.at_ms + prefill.admitted_ms, prefix.owner, begin, prefix.end)


def _not_in_store(admitted_at_ms: float, owner: Request, begin: int, end: int) -> Iterator[Part]:
    """The store lacks these tokens of an earlier request."""
    earlier = owner.prefill or Prefill(0, "")
    saved_end = max(begin, min(end, earlier.saved))
    if saved_end < min(end, begin + earlier.fine_tokens):  # the last tokens before the limit have filled no block
        saved_end = begin
    yield Part(Cause.NEVER_STORED, "answer" if earlier.saved >= owner.tokens else "forbidden", end - saved_end)
    idle_ms = admitted_at_ms - owner.at_ms - earlier.ended_ms
    evicted_end = saved_end
    if idle_ms < 0:
        was_admitted_first = owner.at_ms + earlier.admitted_ms <= admitted_at_ms
        evicted_end = max(begin, min(saved_end, earlier.hit)) if was_admitted_first else begin
    yield Part(Cause.NEVER_STORED, "concurrent", saved_end - evicted_end)
    yield Part(Cause.EVICTED, "", evicted_end - begin, idle_s=max(0, idle_ms) / 1000)


@functools.lru_cache(maxsize=4096)
def _keys_number(weights: str, adapter: str, tenant: str) -> np.uint64:
    return np.uint64(xxhash.xxh3_64_intdigest(ascii((weights, adapter, tenant)).encode()))


def _last_known(owners: NDArray[np.uint64], first: int, block_tokens: int, tokens: int) -> tuple[int, int]:
    """The end and the owner of the prompt's last known block. `owners` begins with the block `first`, counted from 1."""
    (known,) = owners[: max(0, tokens // block_tokens - first + 1)].nonzero()
    if not len(known):
        return 0, 0
    index = int(known[-1])
    return (first + index) * block_tokens, int(owners[index])


def _fine_block(prefill: Prefill, position: int) -> Position:
    first = position - position % prefill.fine_tokens
    return Position(first, first + prefill.fine_tokens)


def _position_in(block: Position, prefill: Prefill) -> Position:
    first = max(block.first, prefill.hit)
    if prefill.fork is not None and first <= prefill.fork < block.end:
        return Position(prefill.fork, prefill.fork + 1)
    return Position(first, block.end)


def _id_at(request: Request, block: int) -> bytes:
    return request.ids[block * ID_BYTES : (block + 1) * ID_BYTES]


def _shared_blocks(one: Request, other: Request) -> int:
    """An id depends on all earlier tokens, so all ids behind the first difference differ, too."""
    blocks = range(min(one.blocks, other.blocks))
    return bisect_left(blocks, True, key=lambda block: _id_at(one, block) != _id_at(other, block))

"""Splits each request's prefill into its causes. Positions count tokens from the prompt's beginning.

Behind its hit, a prompt has up to three stretches. The store had the first stretch. An earlier request had the same prefix up to the
end of the second stretch. The third stretch has a new prefix, and only marks can tell whether its text is new, too.
"""

from bisect import bisect_left
from collections.abc import Iterator

from kvledger.misses.causes import Cause, Part, Position
from kvledger.misses.matches import KnownText, Match, Prefix, shift_of
from kvledger.sizing.format import WINDOW, Prefill
from kvledger.sizing.trace import ID_BYTES, Request, Trace

STORE_LACKS_BLOCK = frozenset({"not_stored", "engine_alone", "no_state", "too_short", "too_slow", "disk_too_slow"})
"""With these reasons, the lookup has shown that the store has no more than `Prefill.stored`."""
SMALL_SHIFT = 2 * WINDOW
"""Positions of marks are rounded, and a nonce varies in its length."""


class Analysis:
    """Call `split` for each request of the trace, in their order."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._changes: dict[bytes, Position] = {}
        """By the id of the block that has the change."""

    def split(self, request: Request, prefill: Prefill, match: Match) -> list[Part]:
        """The parts add up to the request's computed tokens."""
        parts: list[Part] = []
        if prefill.reason != "full_hit":
            if match.prefix.end > prefill.hit:
                parts += self._missed_prefix(request, prefill, match.prefix)
            if match.text is not None:
                parts += self._changed(request, prefill, match.prefix, match.text)
            if match.text_elsewhere is not None:
                parts += self._other_keys(prefill, match.text_elsewhere)
        rest = request.tokens - prefill.hit - sum([part.tokens for part in parts])
        parts.append(Part(Cause.NEW, "", rest))
        return [part for part in parts if part.tokens > 0]

    def _earlier(self, owner: int) -> tuple[Request, Prefill]:
        request = self._trace[owner - 1]
        if request.prefill is None:
            raise ValueError(f"request {owner} owns ids although it has no prefill; report this")
        return request, request.prefill

    def _missed_prefix(self, request: Request, prefill: Prefill, prefix: Prefix) -> Iterator[Part]:
        if prefill.reason not in STORE_LACKS_BLOCK or not prefix.owner:
            yield Part(Cause.NOT_LOADED, prefill.reason, prefix.end - prefill.hit)
            return
        begin = min(max(prefill.hit, prefill.stored), prefix.end)
        if prefill.reason == "no_state" and prefix.is_whole_prompt:  # the owner has stored a state at its prompt's end
            begin = prefill.hit
        yield Part(Cause.NOT_LOADED, prefill.reason, begin - prefill.hit)
        yield from _not_in_store(request.at_ms + prefill.admitted_ms, *self._earlier(prefix.owner), begin, prefix.end)

    def _changed(self, request: Request, prefill: Prefill, prefix: Prefix, text: KnownText) -> Iterator[Part]:
        """Known text follows a change if it comes from another version of this prompt. A file that is read twice does not."""
        source, earlier = self._earlier(text.middle_owner)
        shift = shift_of(text, earlier.marks)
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
        _, earlier = self._earlier(text.middle_owner)
        if shift_of(text, earlier.marks):  # equal keys would not have given a hit
            return
        for detail, field in (("weights", "weights"), ("adapter", "adapter"), ("salt", "tenant")):
            if getattr(earlier, field) != getattr(prefill, field):
                yield Part(Cause.OTHER_KEYS, detail, text.tokens)
                return


def _not_in_store(admitted_at_ms: float, owner: Request, earlier: Prefill, begin: int, end: int) -> Iterator[Part]:
    """The store lacks these tokens of an earlier request."""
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

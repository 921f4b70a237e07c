"""Splits each request's prefill into its causes. Positions count tokens from the prompt's beginning.

Behind its hit, a prompt has up to three stretches. The store had the first stretch. An earlier request had the same prefix
up to the end of the second stretch. The third stretch has a new prefix, and only marks can tell whether its text is new, too.

A log does not show every save that was left out, so these tokens count as evicted although they were never stored:

- A decode engine with `save_decode_cache` logs its prompts as stored, even if no prefill engine has saved them.
- A request that runs across an update of the weights saves no further blocks.
- With DSpark or DFlash, a block can miss because of the token or the image that follows it.
- A state or a sliding window near the end of an earlier request may never have been saved.
"""

from bisect import bisect_left
from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from kvledger.analysis.misses.causes import Cause, Part, Position
from kvledger.analysis.misses.matches import KnownText, Match, Prefix, shift_of
from kvledger.analysis.misses.patterns import SMALL_SHIFT, pattern_of
from kvledger.analysis.sizing.trace import Request, Trace
from kvledger.scheduler.request_log.format import ID_BYTES, WINDOW, Prefill

STORE_LACKS_BLOCK = frozenset({"not_stored", "engine_alone", "no_state", "too_short", "too_slow", "disk_too_slow"})
"""With these reasons, the lookup has shown that the store has no more than `Prefill.stored`."""
STEP_TOKENS = 20
"""An engine computes at least so many tokens of a prompt in the time of one token of an answer."""
SAVE_MS = 1000


class _Source(NamedTuple):
    """The earlier request from which a known text comes."""

    number: int
    request: Request
    prefill: Prefill
    shared_blocks: int
    shift: int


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
            if match.prefix.end > prefill.hit + prefill.replayed:
                parts += self._missed_prefix(request, prefill, match.prefix)
            if match.text is not None:
                parts += self._changed(request, prefill, match.prefix, match.text)
            if match.text_elsewhere is not None:
                parts += self._other_keys(prefill, match.text_elsewhere)
        rest = request.tokens - prefill.hit - sum([part.tokens for part in parts])
        parts.append(Part(Cause.NEW, "", rest))
        return [part for part in parts if part.tokens > 0]

    def _earlier(self, holder: int) -> tuple[Request, Prefill]:
        request = self._trace[holder - 1]
        if request.prefill is None:
            raise ValueError(f"request {holder} holds ids although it has no prefill; report this")
        return request, request.prefill

    def _missed_prefix(self, request: Request, prefill: Prefill, prefix: Prefix) -> Iterator[Part]:
        first = prefill.hit + prefill.replayed  # no hit would save these tokens
        if prefill.reason not in STORE_LACKS_BLOCK or not prefix.holder:
            yield Part(Cause.NOT_LOADED, prefill.reason, prefix.end - first, prefix.holder)
            return
        begin = min(max(first, prefill.stored), prefix.end)
        holder, earlier = self._earlier(prefix.holder)
        block = prefill.store_block or 1
        holders_state = (
            (holder.tokens - 1) // block * block
        )  # a request saves a state behind its prompt's last whole block
        if prefill.reason == "no_state" and first < holders_state <= prefix.end:
            begin = first
        yield Part(Cause.NOT_LOADED, prefill.reason, begin - first, prefix.holder)
        if begin // block == prefix.end // block and not prefix.is_whole_prompt:  # a fork within a block
            yield Part(Cause.NOT_LOADED, "no_state", prefix.end - begin, prefix.holder)
        else:
            detail = self._eviction_detail(request, holder)
            yield from _not_in_store(request, prefill, holder, earlier, begin, prefix, detail)

    def _eviction_detail(self, request: Request, holder: Request) -> str:
        """With write-back, no request log tells whether the store ever had a block."""
        facts = self._trace.facts.get(holder.engine)
        if facts is None or not facts.writes_back:
            return ""
        return "or_not_written_back" if holder.engine == request.engine else "or_in_other_engine"

    def _changed(self, request: Request, prefill: Prefill, prefix: Prefix, text: KnownText) -> Iterator[Part]:
        """Known text follows a change if it comes from another version of this prompt. A file that is read twice does not."""
        source = self._source(request, prefix, text)
        block = _fine_block(prefill, prefix.end)
        if not source.shift and text.last_position < block.end:  # equal tokens that fill no block
            return
        shared = source.shared_blocks * request.block_tokens
        if prefix.end < shared + request.block_tokens:
            if (
                text.middle_position - source.shift < block.first - WINDOW
            ):  # the prompt repeats a text of its own prefix
                return
            position = _position_in(block, prefill)
        elif not prefix.is_whole_prompt or _is_later_turn(request, source, text):
            position = Position(shared, shared + request.block_tokens)
        else:
            return  # the request only appends to its own conversation
        position = self._first_change(request, prefix, source) or position
        if version := _id_at(request, source.shared_blocks):
            self._changes[version] = position
        pattern = pattern_of(prefill.marks, source.prefill, source.request.tokens, position, prefix.end, source.shift)
        yield Part(Cause.CHANGED, "", text.tokens, source.number, position, pattern)

    def _source(self, request: Request, prefix: Prefix, text: KnownText) -> _Source:
        """Usually the request that has last computed the text. But all conversations may end with the same short reminder."""
        last, earlier = self._earlier(text.middle_holder)
        shared_blocks = _shared_blocks(request, last)
        if (
            prefix.holder
            and not prefix.is_whole_prompt
            and prefix.end - shared_blocks * request.block_tokens > text.tokens
        ):
            previous, of_previous = self._earlier(prefix.holder)
            if (shift := shift_of(text, of_previous.marks)) is not None:
                return _Source(prefix.holder, previous, of_previous, _shared_blocks(request, previous), shift)
        return _Source(text.middle_holder, last, earlier, shared_blocks, shift_of(text, earlier.marks) or 0)

    def _first_change(self, request: Request, prefix: Prefix, source: _Source) -> Position | None:
        """A prompt may begin like a stored version, as with an earlier order of tools. Its known prefix then passes the change."""
        if prefix.end == source.shared_blocks * request.block_tokens:
            return None
        if prefix.holder == source.number:  # the prompts are equal up to there, so the change has moved on
            return None
        related = [request, source.request]
        if prefix.holder:
            related.append(self._earlier(prefix.holder)[0])
        versions = [_id_at(one, source.shared_blocks) for one in related]
        positions = [self._changes[version] for version in versions if version in self._changes]
        passed = [position for position in positions if position.first < prefix.end]
        return min(passed, key=attrgetter("end"), default=None)

    def _other_keys(self, prefill: Prefill, text: KnownText) -> Iterator[Part]:
        _, earlier = self._earlier(text.middle_holder)
        if shift_of(text, earlier.marks) != 0:  # equal keys would not have given a hit
            return
        for detail, field in (("weights", "weights"), ("adapter", "adapter"), ("salt", "tenant")):
            if getattr(earlier, field) != getattr(prefill, field):
                yield Part(Cause.OTHER_KEYS, detail, text.tokens, text.middle_holder)
                return


def _not_in_store(
    request: Request,
    prefill: Prefill,
    holder: Request,
    earlier: Prefill,
    begin: int,
    prefix: Prefix,
    eviction_detail: str,
) -> Iterator[Part]:
    """The store lacks these tokens of an earlier request."""
    end = prefix.end
    saved_end = max(begin, min(end, earlier.saved))
    if saved_end < min(end, begin + earlier.fine_tokens):  # the last tokens before the limit have filled no block
        saved_end = begin
    why_not_saved = "answer" if earlier.saved >= holder.tokens else "forbidden"
    yield Part(Cause.NEVER_STORED, why_not_saved, end - saved_end, prefix.holder)
    if (earlier.deadline, earlier.in_memory) != (prefill.deadline, prefill.in_memory):
        detail = "disk" if earlier.deadline == prefill.deadline else "period"
        yield Part(Cause.OTHER_KEYS, detail, saved_end - begin, prefix.holder)
        return
    admitted_at_ms = request.at_ms + prefill.admitted_ms
    holder_ended_at_ms = holder.at_ms + earlier.ended_ms
    idle_ms = admitted_at_ms - holder_ended_at_ms
    overlaps = request.at_ms < holder_ended_at_ms  # the lookup may begin before the admission
    evicted_end = saved_end
    may_wait_for_save = eviction_detail != "or_in_other_engine"  # otherwise a later request would miss, too
    if may_wait_for_save and overlaps and admitted_at_ms < _computed_at_ms(holder, earlier) + SAVE_MS:
        was_admitted_first = holder.at_ms + earlier.admitted_ms <= admitted_at_ms
        evicted_end = max(begin, min(saved_end, earlier.hit)) if was_admitted_first else begin
    yield Part(Cause.NEVER_STORED, "concurrent", saved_end - evicted_end, prefix.holder)
    yield Part(Cause.EVICTED, eviction_detail, evicted_end - begin, prefix.holder, idle_s=max(0, idle_ms) / 1000)


def _computed_at_ms(request: Request, prefill: Prefill) -> float:
    """The latest time at which the prefill has probably ended."""
    computed = max(1, request.tokens - prefill.hit)
    share = computed / (computed + STEP_TOKENS * request.output_tokens)
    return request.at_ms + prefill.admitted_ms + share * (prefill.ended_ms - prefill.admitted_ms)


def _is_later_turn(request: Request, source: _Source, text: KnownText) -> bool:
    """Whether the request has the source's text in the same place, and goes on behind it."""
    goes_on = request.tokens > source.request.tokens + source.shift + WINDOW
    return text.begins_at_once and abs(source.shift) <= SMALL_SHIFT and goes_on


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
    if one.ids[:ID_BYTES] != other.ids[:ID_BYTES]:
        return 0
    blocks = range(min(one.blocks, other.blocks))
    return bisect_left(blocks, True, key=lambda block: _id_at(one, block) != _id_at(other, block))

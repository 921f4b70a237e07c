"""Mooncake's form of a trace, with what AIPerf's schedules add to it and leave out."""

import json
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice

import xxhash
from msgspec import field

from kvledger.analysis.sizing.reading import FORMAT, Text, TraceError
from kvledger.scheduler.request_log.format import MOST_TOKENS, Amount, Line, Time, Tokens

JUDGED_LINES = 1000
"""So many lines, from the first later turn on, decide whether a file's turns are whole prompts."""
_FURTHER_FIELDS = ("delay", "session_id", "key", "prefill")
"""Mooncake's form lacks these fields, so a trace may use their names for something else."""


class _Entry(Line, kw_only=True, gc=False):
    timestamp: Time = math.nan
    output_length: Tokens = 0
    hash_ids: list[int] = field(default_factory=list)
    delay: Amount = 0
    """The pause between the session's last answer and this turn."""


_Turn = tuple[Text, _Entry]


def add_own_ids(line: Line, holder: object) -> None:
    """Gives the full blocks without an id such ids as only the lines of this holder have."""
    full = line.input_length // line.block_tokens
    if len(line.hash_ids) < full:
        first = xxhash.xxh3_64_intdigest(ascii(holder).encode()) >> 1
        line.hash_ids.extend(range(first + len(line.hash_ids), first + full))


class Schedule:
    """For one file, which begins with the request `first`."""

    def __init__(self, first: Text, block_tokens: int | None, warn: Callable[[str], None]) -> None:
        self.has_times = "timestamp" in first.fields()
        self._first = first
        self._digest = xxhash.xxh3_64_intdigest(first.text.encode())
        self._block_tokens = block_tokens
        self._warn = warn
        self._told: set[str] = set()
        self._shows_reuse = False
        self._last_times: dict[str | int, float] = {}  # by session

    def lines(self, source: Iterator[Text]) -> Iterator[Line]:
        turns = ((text, self._entry(text)) for text in source)
        firsts: dict[str | int, _Entry] = {}
        for text, entry in turns:
            if entry.session_id in firsts:
                ahead = [(text, entry), *islice(turns, JUDGED_LINES)]
                rest = chain(ahead, turns)
                yield from self._appended(rest, firsts) if _are_additions(ahead, firsts) else (one for _, one in rest)
                return
            if entry.session_id != "":
                firsts[entry.session_id] = entry
            yield entry
        if not self._shows_reuse:
            raise self._first.error("hash_ids", "is missing in all lines, so nothing shows what prompts share", FORMAT)

    def _entry(self, text: Text) -> _Entry:
        entry = _decoded(text)
        entry.timestamp = self._time(text, entry)
        if entry.session_id != "":
            self._last_times[entry.session_id] = entry.timestamp
        entry.block_tokens = self._block_tokens or entry.block_tokens
        self._shows_reuse = self._shows_reuse or '"hash_ids"' in text.text
        # Too few ids may also mean larger blocks. So they are a prompt's beginning only if the user has named the size.
        lacks_ids = len(entry.hash_ids) < entry.input_length // entry.block_tokens
        if lacks_ids and (self._block_tokens or not entry.hash_ids):
            self._tell_once(text, "hash_ids does not cover the prompt; in all such lines, the rest counts as new text")
            add_own_ids(entry, (self._digest, text.number))
        text.keep_full_blocks(entry)
        return entry

    def _time(self, text: Text, entry: _Entry) -> float:
        if not math.isnan(entry.timestamp):
            if not self.has_times:
                raise _without_time(self._first)
            return entry.timestamp
        if not self.has_times:
            self._tell_once(text, "timestamp is missing, so the requests run in the file's order, and no rate is known")
            return text.number
        if entry.session_id not in self._last_times:
            raise _without_time(text)
        self._tell_once(
            text, "a turn without a timestamp follows after its delay; answers take no time, so rates are too high"
        )
        return self._last_times[entry.session_id] + entry.delay

    def _appended(self, turns: Iterator[_Turn], firsts: dict[str | int, _Entry]) -> Iterator[Line]:
        """Behind the first answer, a session shares no block with another session."""
        lengths: dict[str | int, int] = {}
        for text, entry in turns:
            session = entry.session_id
            first = entry if session == "" else firsts.setdefault(session, entry)
            if first is not entry:
                remedy = "if each line is a whole prompt, remove session_id"
                self._tell_once(
                    text, f"each later turn is appended to its session's turns and answers, as AIPerf does; {remedy}"
                )
                entry.input_length += lengths.get(session, first.input_length + first.output_length)
                if entry.input_length > MOST_TOKENS:
                    raise text.error("session_id", f"{session!r} grows beyond {MOST_TOKENS} tokens", remedy)
                lengths[session] = entry.input_length + entry.output_length
                entry.hash_ids = first.hash_ids.copy()
                add_own_ids(entry, (self._digest, str(session)))
            yield entry

    def _tell_once(self, text: Text, warning: str) -> None:
        if warning not in self._told:
            self._told.add(warning)
            self._warn(f"{text.path}, line {text.number}: {warning}")


def _decoded(text: Text) -> _Entry:
    """A line that has its own timestamp needs no further field, so a field that does not fit is ignored."""
    try:
        return text.decode(_Entry)
    except TraceError as error:
        fields = text.fields()
        if error.field not in _FURTHER_FIELDS or "timestamp" not in fields:
            raise
        del fields[error.field]
    return _decoded(text._replace(text=json.dumps(fields)))


def _without_time(text: Text) -> TraceError:
    return text.error("timestamp", "is missing, but other lines have one", "give the arrival time as a number")


def _are_additions(turns: Sequence[_Turn], firsts: dict[str | int, _Entry]) -> bool:
    """In AIPerf's files, a later turn has only its new tokens. A whole prompt mostly begins like the turn before."""
    latest = dict(firsts)
    later = repeating = 0
    for _, entry in turns:
        before = latest.get(entry.session_id)
        if before is not None and before.hash_ids:
            later += 1
            repeating += entry.hash_ids[:1] == before.hash_ids[:1]
        if entry.session_id != "":
            latest[entry.session_id] = entry
    return repeating <= later / 10

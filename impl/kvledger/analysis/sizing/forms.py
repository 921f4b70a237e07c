"""Turns a file of any known form into lines like those of a request log. The file's first request tells the form."""

import re
from array import array
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from pathlib import Path

import xxhash
from msgspec import Struct

from kvledger.analysis.sizing.reading import Text, texts
from kvledger.analysis.sizing.schedules import Schedule, add_own_ids
from kvledger.scheduler.request_log.format import BlockTokens, Line, Time, TimeUnit, Tokens

UNIT_MS = {TimeUnit.S: 1e3, TimeUnit.MS: 1.0, TimeUnit.US: 1e-3, TimeUnit.NS: 1e-6}
UNIT_NAMES = {
    TimeUnit.S: "seconds",
    TimeUnit.MS: "milliseconds",
    TimeUnit.US: "microseconds",
    TimeUnit.NS: "nanoseconds",
}
DAY_S = 86_400
_LOGGING_ENGINE = re.compile("[0-9a-f]{8}")


class _Chat(Line, kw_only=True, gc=False):
    """A request of Qwen Bailian's traces. Each turn has its own `chat_id`, and a first turn has the parent -1."""

    chat_id: int | str
    parent_chat_id: int | str = -1
    block_tokens: BlockTokens = 16


class _Lookup(Struct, gc=False):
    """A line that LMCache writes to its --lookup-hash-log-dir."""

    timestamp: Time
    seq_len: Tokens
    chunk_size: BlockTokens
    chunk_hashes: list[str]
    model_name: str = ""


class TraceFile:
    """Its lines have milliseconds, whole prompts, and the ids of full blocks. Iterating sets the attributes."""

    def __init__(
        self,
        path: Path,
        warn: Callable[[str], None],
        advance: Callable[[int], None],
        block_tokens: int | None = None,
        time_unit: TimeUnit | None = None,
    ) -> None:
        self.path = path
        self.requests = 0
        self.is_request_log = False
        self.has_times = True
        self._texts = texts(path, warn, advance)
        self._warn = warn
        self._block_tokens = block_tokens
        self._time_unit = time_unit

    def __iter__(self) -> Iterator[Line]:
        first = next(self._texts, None)
        if first is None:
            self._warn(f"{self.path} has no request")
            return iter(())
        fields = first.fields()
        source = chain([first], self._texts)
        has_hit = isinstance(fields.get("prefill"), dict) and "hit" in fields["prefill"]
        if has_hit or _LOGGING_ENGINE.fullmatch(str(fields.get("engine"))):
            self.is_request_log = True
            return self._in_ms((text.parse(Line, self._block_tokens) for text in source), TimeUnit.MS, has_dates=True)
        if "chunk_hashes" in fields:
            return self._in_ms(self._lookups(source), TimeUnit.S, has_dates=True)
        if "parent_chat_id" in fields:
            return self._in_ms(self._chats(source), TimeUnit.S)
        schedule = Schedule(first, self._block_tokens, self._warn)
        self.has_times = schedule.has_times
        return self._in_ms(schedule.lines(source), TimeUnit.MS)

    def _chats(self, source: Iterator[Text]) -> Iterator[Line]:
        first_turns: dict[str, str] = {}
        for text in source:
            chat = text.parse(_Chat, self._block_tokens)
            own = str(chat.chat_id)
            parent = str(chat.parent_chat_id)
            first_turns[own] = own if parent == "-1" else first_turns.get(parent, parent)
            chat.session_id = first_turns[own]
            yield chat

    def _lookups(self, source: Iterator[Text]) -> Iterator[Line]:
        models = set()
        for text in source:
            lookup = text.decode(_Lookup)
            full = lookup.seq_len // lookup.chunk_size
            before_last_token = (lookup.seq_len - 1) // lookup.chunk_size  # LMCache may look up only these
            if len(lookup.chunk_hashes) not in (full, before_last_token):
                remedy = (
                    f"a seq_len of {lookup.seq_len} needs {full} at a chunk_size of {lookup.chunk_size}; fix the line"
                )
                raise text.error("chunk_hashes", f"has {len(lookup.chunk_hashes)} hashes", remedy)
            models.add(lookup.model_name)
            seed = xxhash.xxh3_64_intdigest(lookup.model_name.encode())  # LMCache's hashes cover only the tokens
            line = Line(
                timestamp=lookup.timestamp,
                input_length=lookup.seq_len,
                output_length=0,
                hash_ids=[xxhash.xxh3_64_intdigest(one.encode(), seed) for one in lookup.chunk_hashes],
                block_tokens=lookup.chunk_size,
            )
            add_own_ids(line, lookup.timestamp)
            yield line
        if len(models) > 1:
            one, other, *_ = sorted(models)
            self._warn(
                f"{self.path} has {len(models)} values of model_name, such as {one!r} and {other!r}, and all get the same sizes; "
                "if the models' sizes differ, keep only the lines of one model"
            )

    def _in_ms(self, lines: Iterator[Line], usual: TimeUnit, *, has_dates: bool = False) -> Iterator[Line]:
        """In a form that has dates, a short or long duration is no reason for doubt."""
        unit_ms = UNIT_MS[self._time_unit or usual]
        times = array("d")
        for line in lines:
            times.append(line.timestamp)
            line.timestamp *= unit_ms
            yield line
        self.requests = len(times)
        first = min(times)
        last = max(times)
        if not self.has_times or self._time_unit or first == last:
            return
        seconds = (last - first) * unit_ms / 1000
        by_duration = _unit_of_duration(usual, seconds, times)
        likely = _unit_of_date(first) or (usual if has_dates else by_duration)
        if likely != usual:
            duration = f"{seconds / DAY_S:,.0f} days" if seconds > 2 * DAY_S else f"{seconds:,.3f} s"
            self._warn(
                f"{self.path}: timestamp is read as {UNIT_NAMES[usual]}, so {self.requests:,} requests take {duration}. "
                f"The unit may be {UNIT_NAMES[likely]}, which changes all rates; "
                f"give `kvledger plan` --time-unit {likely} or --time-unit {usual}"
            )


def _unit_of_date(timestamp: float) -> TimeUnit | None:
    """The unit in which this is a Unix time between 2017 and 2049."""
    return next((unit for unit, unit_ms in UNIT_MS.items() if 1.5e12 < timestamp * unit_ms < 2.5e12), None)


def _unit_of_duration(usual: TimeUnit, seconds: float, times: Sequence[float]) -> TimeUnit:
    """In the next smaller unit, a week of traffic looks like ten minutes. In the next larger unit, an hour looks like 42 days."""
    if seconds > 30 * DAY_S:
        return next(unit for unit in TimeUnit if UNIT_MS[unit] < UNIT_MS[usual])
    is_dense = seconds < 600 and len(times) > max(20, 100 * seconds)
    is_brief = seconds < 30 and (len(times) > 100 or any(time % 1 for time in times))
    return TimeUnit.S if is_dense or is_brief else usual

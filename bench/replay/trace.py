"""Reads request traces in the format of Mooncake's FAST'25 release."""

import gzip
import json
import re
import reprlib
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

BLOCK_TOKENS = 512
MOST_BYTES = 64 << 20
MOST_TOKENS = 1 << 20
_EXAMPLE = '{"timestamp": 0, "input_length": 600, "output_length": 20, "hash_ids": [0, 1]}'
_FORMAT = f"write one request on each line, such as {_EXAMPLE}"
_BETWEEN = re.compile(r"(?:[\s,\[\]\ufeff]|(?:#|//).*)*+")
"""What may stand between requests: the punctuation of a JSON array, comments, and the marks of joined files."""
_NUMBER = re.compile(r"-?[0-9]{1,80}(\.[0-9]+)?([eE][-+]?[0-9]{1,2})?")


class TraceError(ValueError):
    """A trace that cannot be replayed. `line` is 0 if the problem concerns the whole file."""

    def __init__(self, line: int, field: str, problem: str, remedy: str) -> None:
        super().__init__(f"{f'line {line}: ' if line else ''}{field} {problem}; {remedy}")
        self.line, self.field, self.remedy = line, field, remedy


@dataclass(frozen=True, slots=True)
class Arrival:
    """One request."""

    at_s: float
    blocks: Sequence[int]
    """The full blocks of the prompt. Two blocks have the same number only if all blocks before them are equal, too."""
    output_tokens: int
    rest_tokens: int = 0
    """The prompt's tokens behind its full blocks."""


@dataclass(frozen=True, slots=True)
class Trace:
    """The requests of a file in the order of their arrival."""

    name: str
    arrivals: Sequence[Arrival]


def read(path: Path, most_requests: int | None = None) -> Trace:
    """The earliest requests of a file. Checks the whole file, and raises TraceError."""
    numbers: dict[tuple[int, str], int] = {}
    arrivals = [_arrival(line, record, numbers) for line, record in _records(_text(path))]
    arrivals = sorted(arrivals, key=lambda arrival: arrival.at_s)[:most_requests]
    if not any(arrival.blocks for arrival in arrivals):
        raise TraceError(0, "file", f"has no prompt of {BLOCK_TOKENS} tokens or more to replay", _FORMAT)
    return Trace(path.name, arrivals)


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            source = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
            data = source.read(MOST_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise TraceError(0, "file", f"cannot be read ({error})", "bench/README.md says where to get a trace") from error
    if len(data) > MOST_BYTES:
        raise TraceError(0, "file", f"has more than {MOST_BYTES >> 20} MiB", "keep only its first lines (head -n)")
    # The fields that matter are ASCII, so another code page in a further field does no harm.
    return re.sub(r"\r\n?", "\n", data.decode(json.detect_encoding(data), "replace"))


def _records(text: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Each object with the line on which it begins. Numbers stay text, so 5 and "5" are read alike."""
    decoder = json.JSONDecoder(parse_int=str, parse_float=str)
    line, begin, end = 1, 0, 0
    while (gap := _BETWEEN.match(text, end)) and gap.end() < len(text):
        line += text.count("\n", begin, gap.end())
        begin = gap.end()
        try:
            record, end = decoder.raw_decode(text, begin)
        except (json.JSONDecodeError, RecursionError) as error:
            raise TraceError(line, "request", f"{text[begin : begin + 30]!r} is not JSON ({error})", _FORMAT) from error
        if not isinstance(record, dict):
            raise TraceError(line, "request", f"is {reprlib.repr(record)}", _FORMAT)
        yield line, record


def _arrival(line: int, record: dict[str, Any], numbers: dict[tuple[int, str], int]) -> Arrival:
    def wrong(field: str, remedy: str) -> TraceError:
        if field not in record:
            return TraceError(line, field, "is missing", _FORMAT)
        return TraceError(line, field, f"is {reprlib.repr(record[field])}", remedy)

    def tokens(field: str) -> int:
        value = _number(record.get(field))
        if value is None or value != int(value) or not 0 <= value <= MOST_TOKENS:
            raise wrong(field, f"give a whole number of tokens from 0 to {MOST_TOKENS}")
        return int(value)

    if (at_ms := _number(record.get("timestamp"))) is None:
        raise wrong("timestamp", "give the arrival time as a number of milliseconds")
    prompt, output, ids = tokens("input_length"), tokens("output_length"), record.get("hash_ids")
    if not isinstance(ids, list) or not all(isinstance(one, str) and one for one in ids):
        raise wrong("hash_ids", "give a list with a number or a name for each block")
    full, begun = prompt // BLOCK_TOKENS, -(-prompt // BLOCK_TOKENS)
    if len(ids) not in (full, begun):
        remedy = f"give one id for each {BLOCK_TOKENS} tokens: {begun} for an input_length of {prompt}"
        raise TraceError(line, "hash_ids", f"has {len(ids)} ids", remedy)
    blocks = [-1]
    for one in ids[:full]:
        blocks.append(numbers.setdefault((blocks[-1], one.strip().removesuffix(".0")), len(numbers)))
    return Arrival(float(at_ms) / 1000, blocks[1:], output, prompt % BLOCK_TOKENS)


def _number(value: object) -> Decimal | None:
    return Decimal(value) if isinstance(value, str) and _NUMBER.fullmatch(value.strip()) else None

"""Reads a trace: JSON lines in UTF-8, plain or gzipped. The last line of a live log may be cut off."""

import functools
import gzip
import json
import re
import reprlib
import zlib
from collections.abc import Callable, Iterator
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import xxhash

from kvledger.errors import KvledgerError
from kvledger.scheduler.request_log.format import MOST_TOKENS, Line

LONGEST_LINE = 64 << 20
_EXAMPLE = '{"timestamp": 0, "input_length": 600, "output_length": 20, "hash_ids": [0, 1]}'
FORMAT = f"write one request on each line of a UTF-8 file, such as {_EXAMPLE}"
_REMEDIES = {
    "timestamp": "give the arrival time as a number",
    "delay": "give the pause before this turn as a number that is not negative",
    "input_length": f"give a whole number of tokens from 0 to {MOST_TOKENS}",
    "output_length": f"give a whole number of tokens from 0 to {MOST_TOKENS}",
    "hash_ids": "give a list with a number or a name for each block",
    "seq_len": f"give a whole number of tokens from 0 to {MOST_TOKENS}",
    "chunk_size": f"give a whole number of tokens from 1 to {MOST_TOKENS}",
    "block_tokens": f"give a whole number of tokens from 1 to {MOST_TOKENS}",
}
_TEXT_FIELDS = ("text_input", "text", "texts", "turns", "messages", "payload", "prompt", "body")
_BLANK = b" \t\r\n\0"
"""After a power failure, a log may end with zeros."""
_ANY_JSON = msgspec.json.Decoder(msgspec.Raw)
_decoder_of = functools.cache(msgspec.json.Decoder)

Form = TypeVar("Form", bound=msgspec.Struct)
LineForm = TypeVar("LineForm", bound=Line)


class TraceError(KvledgerError, ValueError):
    """`line` is 0 if the problem concerns the whole file."""

    def __init__(self, path: Path, line: int, field: str, problem: str, remedy: str) -> None:
        super().__init__(f"{path}{f', line {line}' if line else ''}: {field} {problem}; {remedy}")
        self.line = line
        self.field = field


class Text(NamedTuple):
    """One request, before it is parsed."""

    path: Path
    number: int
    text: str

    def parse(self, form: type[LineForm], block_tokens: int | None = None) -> LineForm:
        """`hash_ids` gets only the full blocks. `block_tokens` replaces the line's own value. Raises TraceError."""
        line = self.decode(form)
        line.block_tokens = block_tokens or line.block_tokens
        self.keep_full_blocks(line)
        return line

    def keep_full_blocks(self, line: Line) -> None:
        """Also checks that the ids and the hit fit the prompt's length."""
        if line.prefill is not None and line.prefill.hit > line.input_length:
            problem = f"= {line.prefill.hit} exceeds input_length = {line.input_length}"
            raise self.error("prefill.hit", problem, "fix or remove the line")
        full, rest = divmod(line.input_length, line.block_tokens)
        begun = full + bool(rest)
        if len(line.hash_ids) not in (full, begun):
            remedy = (
                f"an input_length of {line.input_length} needs {begun}, one for each {line.block_tokens} tokens; "
                "fix the line, or give `kvledger plan` the trace's --block-tokens"
            )
            raise self.error("hash_ids", f"has {len(line.hash_ids)} ids", remedy)
        del line.hash_ids[full:]

    def decode(self, form: type[Form]) -> Form:
        try:
            decoded: Form = _decoder_of(form).decode(self.text)
        except (msgspec.DecodeError, RecursionError):
            decoded = self._decode_leniently(form)
        return decoded

    def fields(self) -> dict[str, Any]:
        """Without those that are null, which is how a table's export writes a missing value."""
        if not self.text.startswith("{"):
            raise self.not_json()
        try:
            return {name: value for name, value in json.loads(self.text).items() if value is not None}
        except (ValueError, RecursionError) as error:
            raise self.not_json() from error

    def _decode_leniently(self, form: type[Form]) -> Form:
        given = self.fields()
        fields = dict(given)
        if isinstance(given.get("hash_ids"), list):
            fields["hash_ids"] = list(map(_id, given["hash_ids"]))
        try:
            return msgspec.convert(fields, form, strict=False)
        except msgspec.ValidationError as error:
            for field in msgspec.structs.fields(form):
                if field.required and field.name not in given:
                    raise self._missing(field.name, given) from error
            name = next((name for name in form.__struct_fields__ if f"`$.{name}" in str(error)), "request")
            remedy = _REMEDIES.get(name, f"remove or fix this field ({error})")
            raise self.error(name, f"is {reprlib.repr(given.get(name))}", remedy) from error

    def _missing(self, name: str, given: dict[str, Any]) -> TraceError:
        if name == "input_length" and given.keys() & _TEXT_FIELDS:
            remedy = "send these prompts to an engine with a record_dir, and name that directory"
            return self.error(name, "is missing, and a prompt's text cannot be read without its tokenizer", remedy)
        return self.error(name, "is missing", FORMAT if name in Line.__struct_fields__ else "fix or remove the line")

    def not_json(self) -> TraceError:
        problem = f"{self.text[:40]!r} is no JSON object"
        if mistake := _mistake_in(self.text):
            problem += f" ({mistake})"
        return self.error("request", problem, f"{FORMAT}. `jq -c '.[]'` turns a JSON array into such lines")

    def error(self, field: str, problem: str, remedy: str) -> TraceError:
        return TraceError(self.path, self.number, field, problem, remedy)


def _id(value: Any) -> Any:
    """A block's name becomes a number."""
    if not isinstance(value, str) or not value:
        return value
    return int(value) if re.fullmatch(r"-?[0-9]{1,80}", value) else xxhash.xxh3_64_intdigest(ascii(value).encode())


def texts(path: Path, warn: Callable[[str], None], advance: Callable[[int], None]) -> Iterator[Text]:
    """The requests of a file. `advance` hears of the bytes that are read. Raises TraceError."""
    numbered = enumerate((line.strip(_BLANK) for line in _lines(path, advance)), 1)
    filled = ((number, line) for number, line in numbered if line)
    for (number, line), (_, following) in pairwise(chain(filled, [(0, b"")])):
        if not following and _is_cut_off(line):
            warn(f"{path}, line {number}: the last request is cut off, and is left out")
            return
        try:
            text = line.decode("utf-8-sig").lstrip()
        except UnicodeDecodeError as error:
            raise TraceError(path, number, "file", f"is not UTF-8 text ({error})", "save it as UTF-8") from error
        if text:
            yield Text(path, number, text)


def _is_cut_off(line: bytes) -> bool:
    """Without half a number at its end, which msgspec would call a wrong number."""
    return line.startswith(b"{") and "truncated" in _mistake_in(line.rstrip(b"-+.eE"))


def _mistake_in(line: str | bytes) -> str:
    """Why the line is no JSON. Empty if it is."""
    try:
        _ANY_JSON.decode(line)
    except (msgspec.DecodeError, RecursionError) as error:
        return str(error).removeprefix("JSON is malformed: ")
    return ""


def _lines(path: Path, advance: Callable[[int], None]) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            source = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
            told = 0
            for number, line in enumerate(iter(lambda: source.readline(LONGEST_LINE + 1), b""), 1):
                if len(line) > LONGEST_LINE:
                    raise TraceError(path, number, "request", f"has more than {LONGEST_LINE >> 20} MiB", FORMAT)
                yield line
                if number % 1024 == 1 and file.seekable():
                    advance(file.tell() - told)
                    told = file.tell()
            if file.seekable():
                advance(file.tell() - told)
    except EOFError as error:
        remedy = "copy it again, or unpack what it has with `zcat`, and name the result"
        raise TraceError(path, 0, "file", "is gzipped and cut off", remedy) from error
    except (OSError, zlib.error) as error:
        raise TraceError(path, 0, "file", f"cannot be read ({error})", "check its name, or copy it again") from error

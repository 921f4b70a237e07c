"""Merges the requests of several files in the order of time. `kvledger plan` and `kvledger explain` both read through this.

The requests wait in a temporary file, because a long trace does not fit into memory.
"""

import contextlib
import os
import tempfile
from array import array
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO

import msgspec

from kvledger.sizing.format import Facts, Line, Prefill, TimeUnit
from kvledger.sizing.reading import Text, texts

ID_BYTES = 8

Progress = Callable[[str, float], None]
"""Hears the name of a step, and the share of it that is done."""


class Request(msgspec.Struct, array_like=True, gc=False):
    at_ms: float
    engine: str
    """Empty if the trace does not say."""
    tokens: int
    output_tokens: int
    block_tokens: int
    ids: bytes
    """Of the full blocks that are stored, also those of the answer."""
    prefill: Prefill | None = None
    session: str = ""
    """Equal in the turns of one conversation. Empty if the trace does not say."""

    @property
    def blocks(self) -> int:
        return len(self.ids) // ID_BYTES

    @classmethod
    def of(cls, line: Line) -> "Request":
        numbers = line.hash_ids + line.answer_ids
        try:
            ids = array("Q", numbers)
        except OverflowError:
            ids = array("Q", [number % (1 << 64) for number in numbers])
        sizes = line.input_length, line.output_length, line.block_tokens
        return cls(line.timestamp, str(line.engine), *sizes, ids.tobytes(), line.prefill, str(line.session_id))


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(Request)


class Trace:
    """The requests by their number in the order of time."""

    def __init__(self, file: IO[bytes]) -> None:
        self.facts: dict[str, Facts] = {}
        """The latest facts of each engine. The latest of all comes last."""
        self.warnings: list[str] = []
        self.has_times = True
        """False if a file gives only the order of its requests. Then no rate can be calculated."""
        self._file = file
        self._offsets = array("Q", [0])
        self._order = array("Q")

    def __len__(self) -> int:
        return len(self._order)

    def __getitem__(self, number: int) -> Request:
        index = self._order[number]
        begin = self._offsets[index]
        return _DECODER.decode(os.pread(self._file.fileno(), self._offsets[index + 1] - begin, begin))

    def __iter__(self) -> Iterator[Request]:
        return map(self.__getitem__, range(len(self)))

    @property
    def size(self) -> int:
        """The bytes of all requests, which are mostly ids and marks."""
        return self._offsets[-1]

    def fill(self, lines: Iterator[Line]) -> None:
        times = []
        facts = []
        for line in lines:
            written = self._file.write(_ENCODER.encode(Request.of(line)))
            self._offsets.append(self._offsets[-1] + written)
            times.append((line.timestamp, line.input_length))
            if line.facts is not None:
                facts.append((line.timestamp, str(line.engine), line.facts))
        self._file.flush()
        self._order.extend(sorted(range(len(times)), key=times.__getitem__))
        for _, engine, latest in sorted(facts, key=lambda entry: entry[0]):
            self.facts.pop(engine, None)
            self.facts[engine] = latest


@contextlib.contextmanager
def read_trace(
    paths: Sequence[Path],
    block_tokens: int | None = None,
    progress: Progress = lambda *_: None,
    time_unit: TimeUnit | None = None,
) -> Iterator[Trace]:
    """Raises TraceError."""
    with tempfile.TemporaryFile(prefix="kvledger-") as file:
        trace = Trace(file)
        trace.fill(text.parse(block_tokens) for text in _all_texts(paths, progress, trace.warnings.append))
        yield trace


def _all_texts(paths: Sequence[Path], progress: Progress, warn: Callable[[str], None]) -> Iterator[Text]:
    total = sum(path.stat().st_size for path in paths if path.is_file())
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        progress("reading", done / max(done, total, 1))

    for path in paths:
        yield from texts(path, warn, advance)

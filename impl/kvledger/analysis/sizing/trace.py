"""Merges the requests of several files in the order of time. `kvledger plan` and `kvledger explain` both read through this.

The requests wait in a temporary file, because a long trace does not fit into memory.
"""

import contextlib
import os
import tempfile
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO

import msgspec
import xxhash

from kvledger.analysis.sizing.forms import TraceFile
from kvledger.analysis.sizing.reading import FORMAT, TraceError
from kvledger.runtime.syscalls import memfd_create
from kvledger.scheduler.request_log.format import ID_BYTES, Facts, Line, Prefill, TimeUnit

MOST_EQUAL = 256
"""Two files with more equal requests overlap, however long the files are."""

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
    """Of the full blocks that are stored, also those of the answer.

    In a request log, an id stands for the whole prompt up to its block. In other traces, it may stand for its block alone.
    """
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
            ids = array("L", numbers)  # also 8 bytes, and Python fills it much faster than "Q"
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
        self.size = 0
        """The bytes of all requests, which are mostly ids and marks."""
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

    def fill(self, files: Sequence[TraceFile]) -> None:
        times = array("d")
        lengths = array("Q")
        facts = []
        keys: Counter[str] = Counter()
        duplicates = _Duplicates(self.warnings.append)
        for file in files:
            for line in file:
                data = _ENCODER.encode(Request.of(line))
                self._offsets.append(self._offsets[-1] + self._file.write(data))
                duplicates.add(file.path, len(times), data)
                times.append(line.timestamp)
                lengths.append(line.input_length)
                if file.is_request_log:
                    keys[line.key] += 1
                if line.facts is not None:
                    facts.append((line.timestamp, str(line.engine), line.facts))
            duplicates.end_file(file.path, file.requests)
        self._file.flush()
        order = [index for index in range(len(times)) if index not in duplicates.indexes]
        order.sort(key=lengths.__getitem__)  # at equal times, a conversation's earlier turn comes first
        order.sort(key=times.__getitem__)
        self._order.extend(order)
        self.size = self._offsets[-1] - sum(
            self._offsets[index + 1] - self._offsets[index] for index in duplicates.indexes
        )
        self.has_times = all(file.has_times for file in files)
        for _, engine, latest in sorted(facts, key=lambda entry: entry[0]):
            self.facts.pop(engine, None)
            self.facts[engine] = latest
        self.warnings += _key_warnings(keys)


class _Duplicates:
    """Finds the requests that an earlier file has, too. Each of them would hit its own original.

    A copy may be packed, saved in another way, joined with other files, or older and therefore shorter.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.indexes: set[int] = set()
        self._warn = warn
        self._first_files: dict[int, Path] = {}  # by the request's digest
        self._requests: dict[Path, int] = {}
        self._repeated: defaultdict[Path, list[int]] = defaultdict(list)  # of the present file, by the earlier file

    def add(self, path: Path, index: int, data: bytes) -> None:
        first = self._first_files.setdefault(xxhash.xxh3_64_intdigest(data), path)
        if first is not path:
            self._repeated[first].append(index)

    def end_file(self, path: Path, requests: int) -> None:
        own = requests
        for earlier, indexes in self._repeated.items():
            # A few requests of different files can be equal, such as the samples of one prompt.
            if len(indexes) > min(requests / 2, self._requests[earlier] / 2, MOST_EQUAL):
                if not self.indexes:
                    self._warn(f"{path} repeats requests of {earlier}; requests that are in several files count once")
                self.indexes.update(indexes)
                own -= len(indexes)
        self._requests[path] = own
        self._repeated.clear()


def _key_warnings(keys: Counter[str]) -> Iterator[str]:
    effect = "so a prompt that returns under another key counts as new"
    old = keys.pop("", 0)
    if old and keys:
        yield (
            f"{old:,} of {old + keys.total():,} lines are of kvledger 0.6.0, whose ids have another key, {effect}; "
            "name only the files from before or from after the upgrade"
        )
    if len(keys) > 1:
        ((_, most),) = keys.most_common(1)
        yield (
            f"the request logs' ids have {len(keys):,} different keys (the commonest in {most:,} of {keys.total():,} lines), "
            f"{effect}; name only the logs of one store, or give all engines the same secret_file and record again"
        )


@contextlib.contextmanager
def read_trace(
    paths: Sequence[Path],
    block_tokens: int | None = None,
    progress: Progress = lambda *_: None,
    time_unit: TimeUnit | None = None,
) -> Iterator[Trace]:
    """The trace has at least one request. Raises TraceError."""
    advance = _counter(paths, progress)
    with contextlib.ExitStack() as stack:
        try:
            file = _temporary_file()
            stack.callback(_discard, file)
            trace = Trace(file)
            warn = trace.warnings.append
            trace.fill([TraceFile(path, warn, advance, block_tokens, time_unit) for path in dict.fromkeys(paths)])
        except OSError as error:
            problem = f"cannot be written ({error.strerror})"
            remedy = "set TMPDIR to a directory with as much free space as the unpacked trace takes"
            raise TraceError(Path(tempfile.tempdir or "TMPDIR"), 0, "a temporary file", problem, remedy) from error
        if not trace:
            remedy = f"name the record_dir of an engine that has served requests, or {FORMAT}"
            raise TraceError(paths[0], 0, "file", "has no whole request", remedy)
        yield trace


def _temporary_file() -> IO[bytes]:
    try:
        return tempfile.TemporaryFile(prefix="kvledger-", buffering=1 << 20)
    except FileNotFoundError:  # no directory can be written, as in a container with a read-only root
        return open(memfd_create("kvledger-trace"), "r+b", buffering=1 << 20)


def _discard(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):  # closing repeats a failed write
        file.close()


def _counter(paths: Sequence[Path], progress: Progress) -> Callable[[int], None]:
    total = done = 0
    for path in paths:
        with contextlib.suppress(OSError):  # the file's reader names the error
            total += path.stat().st_size

    def advance(size: int) -> None:
        nonlocal done
        done += size
        progress("reading", done / max(done, total, 1))

    return advance

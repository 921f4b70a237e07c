"""Streams and events of the simulated device, and the races between them.

A stream runs its work only when somebody waits for the stream. So queued work is ordered with nothing else, and it is a race if
another stream or the host touches the bytes of that work. A wait in one thread counts for all threads.
"""

import inspect
import threading
import traceback
import warnings
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

LOCK = threading.RLock()
STREAMS: list["Stream"] = []
RACES: list[str] = []
SWITCHES = {"sync_debug_mode": "default"}
PASSING_QUERY = 3
"""An event passes at this query. So code that asks once, and goes on, is found."""


@dataclass(frozen=True)
class Bytes:
    """Address ranges of one size, in ascending order."""

    starts: Any
    size: int

    @classmethod
    def of(cls, tensor: torch.Tensor, rows: Sequence[int] | None = None) -> "Bytes":
        """The bytes of a tensor, or of some of its rows."""
        item = size = tensor.element_size()
        dimensions = [(stride * item, count) for stride, count in zip(tensor.stride(), tensor.shape, strict=True)]
        starts = np.array([tensor.data_ptr()] if tensor.numel() else [], np.int64)
        if rows is not None:
            starts = np.add.outer(starts, np.array(rows, np.int64) * dimensions.pop(0)[0]).ravel()
        for stride, count in sorted(dimensions):
            if stride == size:
                size *= count
            elif stride:
                starts = np.add.outer(starts, np.arange(count) * stride).ravel()
        return cls(np.sort(starts), size)

    def overlaps(self, other: "Bytes") -> bool:
        begin_before_end = other.starts.searchsorted(self.starts + self.size)
        end_before_start = other.starts.searchsorted(self.starts - other.size, "right")
        return bool((begin_before_end > end_before_start).any())


@dataclass(frozen=True)
class Access:
    name: str
    reads: Sequence[Bytes] = ()
    writes: Sequence[Bytes] = ()

    def conflicts(self, other: "Access") -> bool:
        pairs = ((self.writes, [*other.reads, *other.writes]), (self.reads, other.writes))
        return any(ours.overlaps(theirs) for left, right in pairs for ours in left for theirs in right)


def caller() -> str:
    """The file and the line that asked for this work."""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        file = frame.f_code.co_filename
        if "/support/cuda/" not in file and "/torch/" not in file:
            return f"{file}:{line}"
    return "a native thread"


def called(name: str) -> str:
    return f"{name} ({Path(caller()).name})"


def check(access: Access, own: "Stream | None" = None) -> None:
    """Note a race between this access and work that is queued on another stream."""
    with LOCK:
        queued = (earlier for stream in STREAMS if stream is not own for earlier in stream.unordered_with(own))
        if rival := next(filter(access.conflicts, queued), None):
            RACES.append(f"{access.name} is not ordered after {rival.name}")


class Stream:
    def __init__(self, device: Any = None, **_: Any) -> None:
        index = device if isinstance(device, int | None) else torch.device(device).index
        self.device = torch.device("cuda", torch.cuda.current_device() if index is None else index)
        self.queue: deque[tuple[Access, Callable[[], object]]] = deque()
        self.launched = 0
        self._awaited: dict[Stream, int] = {}
        with LOCK:
            self.cuda_stream = len(STREAMS)
            STREAMS.append(self)

    def launch(self, access: Access, run: Callable[[], object]) -> None:
        with LOCK:
            check(access, self)
            self.queue.append((access, run))
            self.launched += 1

    def wait_stream(self, other: "Stream") -> None:
        if other is not self:
            self._awaited[other] = launched = other.launched
            self.launch(Access("wait_stream"), lambda: other.run_until(launched))

    def unordered_with(self, other: "Stream | None") -> list[Access]:
        """The queued work that the other stream does not wait for."""
        awaited = 0 if other is None else other._awaited.get(self, 0)
        first = self.launched - len(self.queue)
        return [access for number, (access, _) in enumerate(self.queue, first) if number >= awaited]

    def run_until(self, launched: int) -> None:
        with LOCK, torch.inference_mode():  # a kernel does not know PyTorch's modes
            while self.launched - len(self.queue) < launched:
                self.queue.popleft()[1]()

    def finish(self) -> None:
        self.run_until(self.launched)

    def finish_writes_of(self, wanted: Bytes) -> None:
        """Run only as much work as gives these bytes their values."""
        with LOCK:
            behind = [
                n for n, (access, _) in enumerate(reversed(self.queue)) if any(map(wanted.overlaps, access.writes))
            ]
            if behind:
                self.run_until(self.launched - behind[0])

    def synchronize(self) -> None:
        """PyTorch's debug mode acts before the wait. It does not see a wait for an event."""
        if SWITCHES["sync_debug_mode"] == "error":
            raise RuntimeError("called a synchronizing CUDA operation")
        if SWITCHES["sync_debug_mode"] == "warn":
            warnings.warn("called a synchronizing CUDA operation", stacklevel=2)
        self.finish()

    def record_event(self) -> "Event":
        event = Event()
        event.record(self)
        return event

    def query(self) -> bool:
        return not self.queue


class Event:
    def __init__(self, **_: Any) -> None:
        self._stream: Stream | None = None
        self._launched = self._queries = 0

    def record(self, stream: Stream | None = None) -> None:
        self._stream = stream = stream or torch.cuda.current_stream()
        self._launched, self._queries = stream.launched, 0

    def query(self) -> bool:
        with LOCK:
            self._queries += 1
            if self._queries >= PASSING_QUERY:
                self.synchronize()
            return self._stream is None or self._stream.launched - len(self._stream.queue) >= self._launched

    def synchronize(self) -> None:
        if self._stream is not None:
            self._stream.run_until(self._launched)


def take_races() -> list[str]:
    """Run all queued work. Returns the races since the last call."""
    with LOCK:
        for stream in STREAMS:
            stream.finish()
        found, RACES[:] = RACES[:], []
    return found

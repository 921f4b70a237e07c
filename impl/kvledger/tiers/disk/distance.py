"""Makes as many calls to a file system at once as their own times need."""

import contextlib
import enum
import math
import os
import queue
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import cast

from kvledger.runtime import place
from kvledger.runtime.clock import running_time

DISTANT_S = 100e-6
"""A local file system answers within a few microseconds, and there more threads would only cost time."""
DEVICE_S, DEVICE_BYTES_PER_S = 700e-6, 1 << 30
"""A call that reaches a local SSD may wait so much longer."""
CALL_CPU_S = 30e-6
"""Calls cannot begin faster than this, so a call's wait has room for only so many other calls."""
MEASURE_EVERY_S = 1.0
SLOW_CALLS = 32
"""So many calls in a row must be slow. Beside a busy thread, three calls in a row often wait for the interpreter lock."""
UNTIMED_CALLS = 15
"""So many calls of the kind `NAME` follow a fast call without a clock. Timing such a call costs as much as the call."""
MOST_IN_FLIGHT = 32
"""More threads would mostly wait for Python's interpreter lock."""
IDLE_S = 60.0
"""A thread ends after so long without work."""


def round_trip_s(directory: Path, tries: int) -> float:
    """The shortest time to ask for a name that no cache can know."""
    shortest = math.inf
    for _ in range(tries):
        path, begin = f"{directory}/{uuid.uuid4().hex}", running_time()
        with contextlib.suppress(OSError):
            os.stat(path)
        shortest = min(shortest, running_time() - begin)
    return shortest


class Helpers:
    """Threads that start when they are needed. Unlike those of an executor, they do not keep the process from ending."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._free_places = threading.Semaphore(MOST_IN_FLIGHT - 1)
        self._wanted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()

    def ask(self, work: Callable[[], None], threads: int) -> None:
        for _ in range(min(threads, MOST_IN_FLIGHT - 1)):
            self._wanted.put(work)
            if self._free_places.acquire(blocking=False):
                threading.Thread(target=self._help, name="kvledger-disk-call", daemon=True).start()

    def _help(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                self._wanted.get(timeout=IDLE_S)()
        self._free_places.release()


_OF_PROCESS = Helpers()
os.register_at_fork(after_in_child=_OF_PROCESS.reset)


class Call(enum.Enum):
    """A disk may be slow for only one of these kinds. A call of the kind `NAME` reads or sets a file's attributes."""

    NAME = enum.auto()
    READ = enum.auto()
    WRITE = enum.auto()
    DELETE = enum.auto()


@dataclass(slots=True)
class _Pace:
    slow_calls: int = 0
    wait_s: float = 0.0
    measured_at: float = -math.inf

    @property
    def in_flight(self) -> int:
        return min(MOST_IN_FLIGHT, math.ceil(self.wait_s / CALL_CPU_S)) if self.slow_calls >= SLOW_CALLS else 1


class Distance:
    """Thread-safe. Each method may hang as long as the file system does."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._is_networked: bool | None = None
        self._paces = {kind: _Pace() for kind in Call}

    def is_far(self) -> bool:
        """Whether a question for a file costs a round trip."""
        return self.in_flight(Call.NAME) > 1

    def in_flight(self, kind: Call) -> int:
        """The type counts, too, because a network's client answers some calls from its cache."""
        if self._is_networked is None:
            self._is_networked = place.is_networked(self._root)
        if self._is_networked:
            return MOST_IN_FLIGHT
        return max(self._paces[kind].in_flight, self._paces[Call.NAME].in_flight)

    def each[Item, Answer](
        self,
        call: Callable[[Item], Answer],
        items: Sequence[Item],
        helpers: Helpers = _OF_PROCESS,
        *,
        kind: Call = Call.NAME,
        size: int = 0,
    ) -> list[Answer]:
        """The answers in the order of the items. After an error no call begins, and the error is raised when all have ended.

        Each call moves `size` bytes. A call is timed only if it runs alone, because threads wait for each other.
        """
        answers: list[Answer] = []
        while (done := len(answers)) < len(items):
            if (in_flight := self.in_flight(kind)) > 1 and not self._wants_time(kind):
                left = items[done:]
                calls = _Calls(call, left)
                helpers.ask(calls.work, min(in_flight, len(left)) - 1)
                return answers + calls.finish()
            answers.append(self.timed(partial(call, items[done]), kind, size))
            if kind is Call.NAME and not self._paces[kind].slow_calls:
                answers += map(call, items[done + 1 : done + 1 + UNTIMED_CALLS])
        return answers

    def _wants_time(self, kind: Call) -> bool:
        return not self._is_networked and running_time() >= self._paces[kind].measured_at + MEASURE_EVERY_S

    def timed[Answer](self, call: Callable[[], Answer], kind: Call, size: int, calls: int = 1) -> Answer:
        """The answer of `call`, which makes so many `calls`. A fast answer without content proves little: the file was absent."""
        begun, cpu_s = running_time(), time.thread_time()
        answer = call()
        pace = self._paces[kind]
        pace.measured_at = running_time()
        wait_s = (pace.measured_at - begun - (time.thread_time() - cpu_s)) / calls
        near_s = DISTANT_S if kind is Call.NAME else DISTANT_S + DEVICE_S + size / DEVICE_BYTES_PER_S
        if wait_s >= near_s:
            pace.slow_calls = min(pace.slow_calls + min(calls, SLOW_CALLS // 4), 2 * SLOW_CALLS)
            pace.wait_s = wait_s
        elif answer or kind in (Call.READ, Call.WRITE):
            pace.slow_calls = 0
        else:
            pace.slow_calls = max(0, pace.slow_calls - 1)
        return answer


class _Calls[Item, Answer]:
    """Each thread that joins takes the next item. The caller works, too, so it never waits for a free thread."""

    def __init__(self, call: Callable[[Item], Answer], items: Sequence[Item]) -> None:
        self._call = call
        self._items = items
        self._left = iter(range(len(items)))
        self._answers: list[Answer | None] = [None] * len(items)
        self._errors: list[BaseException] = []
        self._working = 0
        self._changed = threading.Condition()

    def work(self) -> None:
        with self._changed:
            self._working += 1
        try:
            for index in self._left:
                if not self._errors:
                    self._answers[index] = self._call(self._items[index])
        except BaseException as error:  # noqa: BLE001 - `finish` raises it
            self._errors.append(error)
        with self._changed:
            self._working -= 1
            if not self._working:
                self._changed.notify()

    def finish(self) -> list[Answer]:
        """This wait has no limit, because the calls use the caller's memory. Whoever waits for the caller has a limit."""
        self.work()
        with self._changed:
            self._changed.wait_for(lambda: not self._working)
        if self._errors:
            raise self._errors[0]
        return cast("list[Answer]", self._answers)

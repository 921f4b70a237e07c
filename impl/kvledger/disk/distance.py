"""Makes as many calls to a file system at once as its round trip needs."""

import contextlib
import math
import os
import queue
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Generic, TypeVar, cast

from kvledger.disk import place

DISTANT_S = 100e-6
"""A local file system answers within a few microseconds, and there more threads would only cost time."""
MEASURE_EVERY_S = 1.0
TRIES_IF_NEAR, TRIES_IF_FAR = 32, 3
"""So many calls in a row must be slow. Beside a busy thread, three calls in a row often wait for the interpreter lock."""
MOST_IN_FLIGHT = 32
"""More threads would mostly wait for Python's interpreter lock."""
IDLE_S = 60.0
"""A thread ends after so long without work."""

Item = TypeVar("Item")
Answer = TypeVar("Answer")


def round_trip_s(directory: Path, tries: int, enough_s: float = 0.0) -> float:
    """The shortest time to ask for a name that no cache can know. A time below `enough_s` ends the tries."""
    shortest = math.inf
    for _ in range(tries):
        path, begin = f"{directory}/{uuid.uuid4().hex}", time.perf_counter()
        with contextlib.suppress(OSError):
            os.stat(path)
        shortest = min(shortest, time.perf_counter() - begin)
        if shortest < enough_s:
            break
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
                threading.Thread(target=self._help, name="kvledger-folder-call", daemon=True).start()

    def _help(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                self._wanted.get(timeout=IDLE_S)()
        self._free_places.release()


_OF_PROCESS = Helpers()
os.register_at_fork(after_in_child=_OF_PROCESS.reset)


class Distance:
    """Thread-safe. Each method may hang as long as the file system does."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._is_networked: bool | None = None
        self._is_far = False
        self._measured_at = -math.inf

    def is_far(self) -> bool:
        """The type counts, too, because a client of CephFS may know a directory's names, but not its files' times."""
        if self._is_networked is None:
            self._is_networked = place.is_networked(self._root)
        if not self._is_networked and time.monotonic() >= self._measured_at + MEASURE_EVERY_S:
            tries = TRIES_IF_FAR if self._is_far else TRIES_IF_NEAR
            self._is_far = round_trip_s(self._root, tries, DISTANT_S) >= DISTANT_S
            self._measured_at = time.monotonic()
        return self._is_networked or self._is_far

    def each(
        self, call: Callable[[Item], Answer], items: Sequence[Item], helpers: Helpers = _OF_PROCESS
    ) -> list[Answer]:
        """The answers in the order of the items. After an error no call begins, and the error is raised when all have ended."""
        if len(items) < 2 or not self.is_far():
            return [call(item) for item in items]
        calls = _Calls(call, items)
        helpers.ask(calls.work, len(items) - 1)
        return calls.finish()


class _Calls(Generic[Item, Answer]):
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

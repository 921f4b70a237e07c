"""Makes as many calls to a file system at once as its round trip needs."""

import _thread
import contextlib
import math
import os
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar, cast

from kvledger.disk import place

DISTANT_S = 100e-6
"""A local file system answers within a few microseconds, and there more threads would only cost time."""
MEASURE_EVERY_S = 1.0
MOST_IN_FLIGHT = 32
"""For each caller. More threads would mostly wait for Python's interpreter lock."""

Item = TypeVar("Item")
Answer = TypeVar("Answer")


def round_trip_s(directory: Path, enough_s: float = 0.0, tries: int = 3) -> float:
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
            self._is_far = round_trip_s(self._root, DISTANT_S) >= DISTANT_S
            self._measured_at = time.monotonic()
        return self._is_networked or self._is_far

    def each(self, call: Callable[[Item], Answer], items: Sequence[Item]) -> list[Answer]:
        """The answers in the order of the items. After an error no call begins, and the error is raised when all have ended."""
        if len(items) < 2 or not self.is_far():
            return [call(item) for item in items]
        return _at_once(call, items)


def _at_once(call: Callable[[Item], Answer], items: Sequence[Item]) -> list[Answer]:
    answers: list[Answer | None] = [None] * len(items)
    errors: list[BaseException] = []
    left, ended = iter(range(len(items))), threading.Semaphore(0)

    def work() -> None:
        try:
            for index in left:
                if not errors:
                    answers[index] = call(items[index])
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            errors.append(error)
        finally:
            ended.release()

    threads = 1
    with contextlib.suppress(RuntimeError):  # the process may have no more threads
        while threads < min(len(items), MOST_IN_FLIGHT):
            _thread.start_new_thread(work, ())  # `threading` would wait until each thread runs
            threads += 1
    work()
    for _ in range(threads):
        ended.acquire()  # no limit: the calls use the caller's memory, and whoever waits for the caller has a limit
    if errors:
        raise errors[0]
    return cast("list[Answer]", answers)

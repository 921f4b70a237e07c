"""When the other threads of this process have nothing left to do: determinism with real transfer threads.

A connector's threads are its own business, so the harness cannot ask them. It asks the kernel: the process is settled
when every thread but the caller's sleeps and none has run between two looks. A thread that waits for Python's
interpreter lock is woken by the pause between the looks, and so counts as not settled.

Many connectors leave a thread behind for each engine, and a run builds hundreds of engines. So a new engine's looks leave
out all older threads, except those that were there after the control: a connector's engines may share them.
"""

import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

PAUSE_S = 0.0003
TIMEOUT_S = 60.0
last_rest = 0.0
"""When `settle` has last returned. It runs in every step, so a thread that is stuck in a hook does not get here.

It is infinite while `settle` runs: a busy host may prolong a pause there, and that is no hook that waits."""


def _read(path: str) -> bytes:
    """A file of the kernel's; plain calls, for this is most of what the suite does."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return os.read(fd, 1024)
    finally:
        os.close(fd)


class _Threads:
    """The threads of this process that a look covers, by their ids in the kernel."""

    def __init__(self) -> None:
        self.engines = 0
        self.shared: frozenset[str] | None = None
        """None before the first control."""
        self.at_rest: dict[str, tuple[str, str]] | None = None
        """Their run times when they last rested."""
        self._lock = threading.Lock()
        self._ignored: set[str] = set()
        self._watched: frozenset[str] = frozenset()
        self._listed_at: tuple[int, bytes] | None = None

    def watched(self) -> frozenset[str]:
        """Lists the threads again only if their number, or the newest process id, has changed."""
        with self._lock:
            now = os.stat("/proc/self/task").st_nlink, _read("/proc/loadavg").split()[-1]
            if now != self._listed_at:
                alive = frozenset(os.listdir("/proc/self/task"))
                self._ignored &= alive  # the kernel uses ids again
                self._watched, self._listed_at = alive - self._ignored, now
            return self._watched

    def ignore(self, threads: frozenset[str]) -> None:
        with self._lock:
            self._ignored |= threads
            self._listed_at = None


_threads = _Threads()


def ignore(thread: threading.Thread) -> None:
    """Wait no more for a thread of the suite itself."""
    _threads.ignore(frozenset({str(thread.native_id)}))


def share_threads() -> None:
    """A control is over. Later engines wait for the threads that exist now, too."""
    _threads.shared = _threads.watched()


@contextmanager
def engine_life() -> Iterator[None]:
    """Around each engine. It does not wait for what closed engines have left behind."""
    if not _threads.engines and _threads.shared is not None:
        _threads.ignore(_threads.watched() - _threads.shared - {str(threading.get_native_id())})
    _threads.engines += 1
    try:
        yield
    finally:
        _threads.engines -= 1


def _look(own: str) -> dict[str, tuple[str, str]] | None:
    """Run time of every other thread, or None if one is not asleep."""
    seen = {}
    for tid in _threads.watched() - {own}:
        try:
            state = _read(f"/proc/self/task/{tid}/stat").rpartition(b")")[2][1:2]
            ran = _read(f"/proc/self/task/{tid}/schedstat").split()
        except (FileNotFoundError, ProcessLookupError):
            _threads.ignore(frozenset({tid}))
            return None
        if state != b"S":
            return None
        seen[tid] = (ran[0].decode(), ran[2].decode())
    return seen


def is_still(pause_s: float) -> bool:
    """Whether all other threads sleep for this long."""
    own = str(threading.get_native_id())
    before = _look(own)
    time.sleep(pause_s)
    return before is not None and _look(own) == before


def settle(timeout_s: float = TIMEOUT_S, pause_s: float = PAUSE_S) -> None:
    """Return when no other thread runs. Raises TimeoutError if one never rests."""
    global last_rest  # noqa: PLW0603 - of the process, as its threads are
    own = str(threading.get_native_id())
    deadline = time.monotonic() + timeout_s
    last_rest = math.inf
    try:
        before = _look(own)
        if before is not None and before == _threads.at_rest:
            return  # no thread has run since the last rest, which is so after most steps
        while True:
            time.sleep(pause_s)
            after = _look(own)
            if after is not None and after == before:
                _threads.at_rest = after
                return
            if time.monotonic() > deadline:
                raise TimeoutError(f"a thread of the connector was still running after {timeout_s:g} s")
            before = after
    finally:
        last_rest = time.monotonic()

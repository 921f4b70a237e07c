"""A thread that watches the connector's hooks: one that waits for the suite is served, one that never returns is ended.

The thread disturbs a hook only when it must. A regular alarm would restart each wait with a timeout, as ZeroMQ's.
It never reads the main thread's frames: that is not safe while the main thread runs.
"""

import itertools
import signal
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from kvledger_conformance.engine import watch
from kvledger_conformance.engine.copies import OWN_THREADS
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.suite import blame

LOOK_S = 0.01
POLLING_S = 2.0
"""A hook that polls is never still. After so long it counts as waiting all the same."""
STALL_S = 0.25
"""The most that counts of the time between two looks. In a longer gap the watcher could not run, as during a garbage
collection, and then neither could a hook's threads."""
INTERRUPT = signal.SIGURG
"""Ignored by default, and not the signal of pytest's timeouts."""


class HangError(BaseException):
    """A hook took too long. Not an Exception: no connector may swallow it."""


def _is_in_hook(frame: FrameType | None) -> bool:
    """Whether the suite has called code of the connector that has not returned."""
    inward = reversed([one.f_code.co_filename for one, _ in traceback.walk_stack(frame)])
    return any(map(blame.is_connector, itertools.dropwhile(lambda file: not blame.is_suite(file), inward)))


class _Watcher:
    def __init__(self, seconds: float, engine: Engine | None) -> None:
        self._seconds, self._engine = seconds, engine
        self._main = threading.get_ident()
        self._since = self._looked = time.monotonic()
        self._stuck_s = 0.0
        """For how long the main thread has not been seen between two hooks."""
        self.over = threading.Event()

    def _look(self) -> float:
        """Bring `_stuck_s` up to date, and return it."""
        before, self._looked = self._looked, time.monotonic()
        seen_s = self._stuck_s + min(self._looked - before, STALL_S)
        self._stuck_s = max(0.0, min(seen_s, self._looked - max(self._since, watch.last_rest)))
        return self._stuck_s

    def watch(self) -> None:
        while not self.over.wait(LOOK_S):
            if self._look() >= self._seconds:
                signal.pthread_kill(self._main, INTERRUPT)
            elif self._engine is not None and self._stuck_s >= LOOK_S:
                self._serve(self._engine)

    def _serve(self, engine: Engine) -> None:
        forwards = any(rank.stream.is_awaited for rank in engine.ranks)
        calls = engine.world.hook_thread is not None and engine.world.held()
        if (forwards or calls) and self._is_waiting():
            if forwards:
                signal.pthread_kill(self._main, INTERRUPT)
            else:
                engine.world.serve_hook()

    def _is_waiting(self) -> bool:
        if self._stuck_s >= POLLING_S:
            return True
        return watch.is_still(LOOK_S) and self._look() >= LOOK_S  # the main thread may have gone to rest meanwhile

    def interrupted(self, _signal: int, frame: FrameType | None) -> None:
        """In the main thread, which alone may run forwards."""
        hung, in_hook = min(self._stuck_s, time.monotonic() - self._since) >= self._seconds, _is_in_hook(frame)
        if hung:
            self._since = time.monotonic()
        if hung and in_hook:
            raise HangError
        for rank in self._engine.ranks if in_hook and self._engine is not None else ():
            if rank.stream.is_awaited:
                rank.stream.run_to(rank.stream.launched)


@contextmanager
def bounded(seconds: float, engine: Engine | None = None) -> Iterator[None]:
    """Raise HangError in this (the main) thread if one call into the connector takes longer.

    If a hook waits for a transfer or a forward that this `engine` holds back, that transfer or forward goes on.
    """
    watcher = _Watcher(seconds, engine)
    thread = threading.Thread(target=watcher.watch, name=OWN_THREADS + "hooks", daemon=True)
    before = signal.signal(INTERRUPT, watcher.interrupted)
    thread.start()
    watch.ignore(thread)
    try:
        yield
    finally:
        watcher.over.set()
        thread.join(seconds)
        signal.signal(INTERRUPT, before)

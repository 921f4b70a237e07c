"""A thread that watches the connector's hooks: one that waits for the suite is served, one that never returns is ended.

The thread disturbs a hook only when it must. A regular alarm would restart each wait with a timeout, as ZeroMQ's.
"""

import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from kvledger_conformance.engine.copies import OWN_THREADS
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.engine.watch import is_still
from kvledger_conformance.suite import blame

LOOK_S = 0.01
POLLING_S = 1.0
"""A hook that polls is never still. After so long it counts as waiting all the same."""
INTERRUPT = signal.SIGURG
"""Ignored by default, and not the signal of pytest's timeouts."""


class HangError(BaseException):
    """A hook took too long. Not an Exception: no connector may swallow it."""


def _hook_in(frame: FrameType | None) -> FrameType | None:
    """The hook that a thread is in: the outermost frame behind the suite's that is not code that calls hooks."""
    inside = False
    for one in reversed([f for f, _ in traceback.walk_stack(frame)] if frame else []):
        file = one.f_code.co_filename
        inside = inside or blame.is_suite(file)
        if inside and blame.is_connector(file):
            return one
    return None


class _Watcher:
    def __init__(self, seconds: float, engine: Engine | None) -> None:
        self._seconds, self._engine = seconds, engine
        self._main = threading.get_ident()
        self._hook: FrameType | None = None
        self._hung = False
        self.over = threading.Event()

    def watch(self) -> None:
        since = 0.0
        while not self.over.wait(LOOK_S):
            hook, now = self._present_hook(), time.monotonic()
            if hook is None or hook is not self._hook:
                self._hook, self._hung, since = hook, False, now
            elif now - since >= self._seconds:
                self._hung, since = True, now
                signal.pthread_kill(self._main, INTERRUPT)
            elif self._engine is not None:
                self._serve(self._engine, polls=now - since >= POLLING_S)

    def _present_hook(self) -> FrameType | None:
        return _hook_in(sys._current_frames().get(self._main))  # noqa: SLF001 - Python has no other way to ask

    def _serve(self, engine: Engine, *, polls: bool) -> None:
        forwards = any(rank.stream.is_awaited for rank in engine.ranks)
        calls = engine.world.hook_thread is not None and engine.world.held()
        if (forwards or calls) and (polls or is_still(LOOK_S)) and self._present_hook() is self._hook:
            if forwards:
                signal.pthread_kill(self._main, INTERRUPT)
            else:
                engine.world.serve_hook()

    def interrupted(self, _signal: int, frame: FrameType | None) -> None:
        """In the main thread, which alone may run forwards."""
        if self._hook is None or _hook_in(frame) is not self._hook:
            return
        if self._hung:
            raise HangError
        for rank in self._engine.ranks if self._engine is not None else ():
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
    try:
        yield
    finally:
        watcher.over.set()
        thread.join(seconds)
        signal.signal(INTERRUPT, before)

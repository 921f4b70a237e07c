"""A clock that stands still while the process is frozen.

The bytes of a transfer stand still then, too. By an ordinary clock a quarantine would be over when the process wakes up, just
when the bytes move again.
"""

import threading
import time
from collections.abc import Callable

from kvledger.times import CLOCK_TICK_S, LONGEST_GAP_S


class RunningClock:
    """Call it for the seconds that this process has run. A thread reads it regularly, so that idle time counts."""

    def __init__(self, source: Callable[[], float] = time.monotonic) -> None:
        self._source = source
        self._last = source()
        self._frozen_s = 0.0
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._tick, name="kvledger-clock", daemon=True)
        self._thread.start()

    def __call__(self) -> float:
        with self._lock:
            before, self._last = self._last, self._source()
            self._frozen_s += max(0.0, self._last - before - LONGEST_GAP_S)
            return self._last - self._frozen_s

    def _tick(self) -> None:
        while not self._closed.wait(CLOCK_TICK_S):
            self()

    def close(self) -> None:
        self._closed.set()
        self._thread.join(LONGEST_GAP_S)

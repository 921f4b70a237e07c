"""The time against which deadlines are checked."""

import logging
import threading
import time

from kvledger.expiry.periods import LEAST_TOLERANCE_S
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults

WRONG_CLOCK = "clock wrong"


class DeadlineClock:
    """The wall clock, unless that has been set back. Then the old time runs on, until all older blocks have expired.

    So a step in either direction ends deadlines early, and never late. Thread-safe.
    """

    def __init__(self, max_age_s: int, faults: Faults) -> None:
        self._max_age_s = max_age_s
        self._faults = faults
        self._lock = threading.Lock()
        self._offset_s = time.time() - real_time()
        """By how much the wall clock is ahead of the steady one, or was before it was set back."""
        self._reported_s = 0.0
        self._doubted_until = 0.0

    def __call__(self) -> float:
        with self._lock:
            # This thread may be paused between two readings, and that must not look like a step.
            before, wall, after = real_time(), time.time(), real_time()
            back_s = before + self._offset_s - wall
            if back_s > self._reported_s + LEAST_TOLERANCE_S:
                self._reported_s, self._doubted_until = back_s, after + self._max_age_s
                meaning = (
                    f"this host's clock was set back by {back_s:.0f} s. So KV expires that much earlier for the next "
                    f"{self._max_age_s} s (max_age_s), which costs hits; if the clock is right now, restart the engine"
                )
                self._faults.record(WRONG_CLOCK, meaning, level=logging.ERROR)
            if back_s > 0 and after < self._doubted_until:
                return wall + back_s
            self._offset_s, self._reported_s, self._doubted_until = wall - after, 0.0, 0.0
            return wall

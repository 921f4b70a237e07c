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
        self._agreed_at = real_time()
        self._offset_s = time.time() - self._agreed_at
        self._is_reported = False

    def __call__(self) -> float:
        with self._lock:
            wall, steady = time.time(), real_time()
            back_s = steady + self._offset_s - wall
            if back_s <= 0 or steady > self._agreed_at + self._max_age_s:
                self._offset_s, self._agreed_at, self._is_reported = wall - steady, steady, False
                return wall
            if back_s > LEAST_TOLERANCE_S and not self._is_reported:
                self._is_reported, self._agreed_at = True, steady
                meaning = (
                    f"this host's clock was set back by {back_s:.0f} s. So KV expires that much earlier for the next "
                    f"{self._max_age_s} s (max_age_s), which costs hits; keep the clock synchronized"
                )
                self._faults.record(WRONG_CLOCK, meaning, level=logging.ERROR)
            return wall + back_s

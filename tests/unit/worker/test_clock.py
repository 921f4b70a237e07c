"""The clock of a rank counts idle time, and does not count the time in which the process was frozen."""

import threading
from contextlib import closing

from kvledger.worker.clock import RunningClock


def test_a_freeze_counts_as_one_second():
    now = [10.0]
    with closing(RunningClock(lambda: now[0])) as clock:
        for now[0], running in ((10.5, 10.5), (300.0, 11.5), (300.5, 12.0), (900.0, 13.0)):
            assert clock() == running


def test_the_clock_reads_the_time_while_nobody_asks():
    readings = threading.Semaphore(0)

    def source() -> float:
        readings.release()
        return 0.0

    with closing(RunningClock(source)):
        assert all(readings.acquire(timeout=30) for _ in range(3))

"""The transfer time of each load."""

import contextlib

from kvledger.worker.transfer.load_times import LoadTimes
from tests.support.clock import FakeClock


class Rank:
    def __init__(self, *job_ids):
        self.clock = FakeClock(5.0)
        self.times = LoadTimes(self.clock)
        for job_id in job_ids:
            self.times.open(job_id)


def test_loads_share_the_busy_time_and_waits_do_not_count():
    rank = Rank(1, 2)
    rank.clock.now += 100  # in the queue
    with rank.times.counting(1):
        rank.clock.now += 1
        with rank.times.counting(1), rank.times.counting(2):
            rank.clock.now += 3
        with rank.times.counting(1, -1):
            rank.clock.now += 100  # for the GPU
    rank.clock.now += 100  # for the next step
    assert (rank.times.close(1), rank.times.close(2)) == (3, 1)


def test_a_thread_that_hangs_in_a_closed_load_takes_no_share():
    rank = Rank(1, 2)
    with contextlib.ExitStack() as hanging:
        hanging.enter_context(rank.times.counting(1))
        rank.times.close(1)
        with rank.times.counting(2):
            rank.clock.now += 2
    assert (rank.times.close(2), rank.times.close(1)) == (2, 0)

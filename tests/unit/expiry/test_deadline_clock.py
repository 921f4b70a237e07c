"""The time against which deadlines are checked, when the wall clock jumps."""

import pytest

from kvledger.expiry import clock as module
from kvledger.runtime.faults import Faults
from tests.support.clock import FakeClock

AGE_S, START = 1000, 1_800_000_000


class Host:
    def __init__(self, monkeypatch):
        self.steady, self.wall, self.faults = FakeClock(50), FakeClock(START), Faults("test")
        monkeypatch.setattr(module, "real_time", self.steady)
        monkeypatch.setattr(module.time, "time", self.wall)
        self.clock = module.DeadlineClock(AGE_S, self.faults)

    def after(self, seconds, *, step=0):
        """The clock's time since the start, and the number of reports."""
        self.steady.sleep(seconds), self.wall.sleep(seconds + step)
        return self.clock() - START, self.faults.counts().get(module.WRONG_CLOCK, 0)


@pytest.fixture
def host(monkeypatch):
    return Host(monkeypatch)


def test_a_step_forward_counts_at_once(host):
    assert host.after(10, step=500) == (510, 0)


@pytest.mark.parametrize("idle_s", [10, 5 * AGE_S])
def test_after_a_step_back_the_old_time_runs_on_until_all_older_blocks_have_expired(host, idle_s):
    assert host.after(idle_s, step=-500) == (idle_s, 1)
    assert host.after(AGE_S - 1) == (idle_s + AGE_S - 1, 1)
    assert host.after(1) == (idle_s + AGE_S - 500, 1)


def test_a_second_step_back_begins_the_wait_anew(host):
    host.after(0, step=-100)
    assert host.after(900, step=-100) == (900, 2)
    assert host.after(900) == (1800, 2)


def test_a_pause_between_the_readings_is_no_step(host, monkeypatch):
    def paused_around():
        host.steady.sleep(30), host.wall.sleep(30)
        now = host.wall()
        host.steady.sleep(30), host.wall.sleep(30)
        return now

    with monkeypatch.context() as during:
        during.setattr(module.time, "time", paused_around)
        host.clock()
    assert host.after(0) == (60, 0)

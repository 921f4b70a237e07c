"""A side's figures: all of them arrive once, seldom, and only while somebody wants them."""

import pytest

from kvledger.observe import metrics
from kvledger.observe.meter import INTERVAL_S, Figures, Meter, merge
from tests.support.clock import FakeClock


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock(100.0)


@pytest.fixture
def meter(clock) -> Meter:
    meter = Meter(clock)
    meter.on = True
    return meter


PINNED = metrics.PINNED.series()
JOBS = metrics.JOBS.series("store", "done")
PUTS = metrics.BYTES.series("0", "put")
TIMES = metrics.JOB_TIME.series("store")


def test_what_is_noted_is_told_once(meter):
    for amount in (3, 4):
        meter.add(metrics.BYTES, amount, "0", "put")
        meter.observe(metrics.JOB_TIME, amount / 10, "store")
    assert meter.take({}) == {PUTS: 7, TIMES: [0.3, 0.4]}
    assert meter.take({}) == {}


def test_of_what_is_read_only_news_is_told_a_counter_as_what_it_grew_by(meter):
    assert meter.take({PINNED: 5, JOBS: 10}) == {PINNED: 5, JOBS: 10}
    assert meter.take({PINNED: 5, JOBS: 10}) == {}
    assert meter.take({PINNED: 2, JOBS: 13}) == {PINNED: 2, JOBS: 3}


def test_a_series_begins_with_its_zero_so_that_its_first_rise_is_seen(meter):
    assert meter.take({PINNED: 0, JOBS: 0}) == {PINNED: 0, JOBS: 0}


def test_a_busy_side_is_read_once_per_interval(meter, clock):
    asked = []
    for _ in range(40):
        asked.append(meter.is_due(busy=True))
        clock.now += INTERVAL_S / 10
    assert asked.count(True) == 4


def test_a_side_that_comes_to_rest_is_read_once_more_at_once(meter):
    assert [meter.is_due(busy=busy) for busy in (True, True, False, False, True, False)] == [
        True, False, True, False, False, True,
    ]  # fmt: skip


def test_while_vllm_wants_no_stats_nothing_is_kept(clock):
    meter = Meter(clock)
    meter.add(metrics.BYTES, 1, "0", "put")
    meter.observe(metrics.JOB_TIME, 1.0, "store")
    assert not meter.is_due(busy=True)
    meter.on = True
    assert meter.take({}) == {}


def test_figures_of_several_are_put_together_by_type():
    earlier: Figures = {PINNED: 5, JOBS: 1, TIMES: [0.1]}
    later: Figures = {PINNED: 2, JOBS: 3, TIMES: [0.2], PUTS: 9}
    told = [earlier[TIMES], later[TIMES]]
    merge(earlier, later)
    assert earlier == {PINNED: 2, JOBS: 4, TIMES: [0.1, 0.2], PUTS: 9}
    assert told == [[0.1], [0.2]], "others may still read what they were told"

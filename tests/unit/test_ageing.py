"""Times become ages in written bytes."""

import pytest

from kvledger.ageing import MOST_READINGS, WriteHistory


def test_a_long_history_stays_small_and_knows_recent_and_distant_ages():
    history, end = WriteHistory(), 20_000
    for now in range(end + 1):
        history.add(now, now**2)
    assert len(history._readings) <= MOST_READINGS
    for ago in (0, 1, 30, 1000, end):
        assert history.age(end - ago) == pytest.approx(end**2 - (end - ago) ** 2, rel=0.01)


def test_an_idle_time_adds_no_age_and_a_new_count_begins_anew():
    history = WriteHistory()
    for reading in ((0, 0), (10, 100), (5000, 100), (5001, 110)):
        history.add(*reading)
    assert [history.age(at) for at in (5, 10, 4000)] == [60, 10, 10]
    history.add(5002, 3)
    assert history.age(5) == 0

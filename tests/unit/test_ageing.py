"""Times become ages in written bytes."""

import itertools
import math

import pytest

from kvledger import ageing
from kvledger.ageing import MOST_READINGS, WriteHistory, goes_first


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


def history_of(*readings):
    history = WriteHistory()
    for reading in readings:
        history.add(*reading)
    return history


@pytest.mark.parametrize(("superseded", "oldest", "first"), [(10, 80, True), (10, 81, False), (0, 0, True)])
def test_a_superseded_state_ages_eight_times_as_fast(superseded, oldest, first):
    assert goes_first(superseded, oldest) is first


def test_an_age_is_interpolated_between_readings_and_not_beyond_them():
    history = history_of((10, 100), (20, 200), (20, 240), (30, 300))
    assert [history.age(at) for at in (-math.inf, 10, 12, 25, 30, math.inf)] == [200, 200, 180, 30, 0, 0]


def test_an_empty_history_knows_no_age():
    assert WriteHistory().age(5) == 0


@pytest.mark.parametrize(
    ("reading", "begins_at", "age"),
    [((19, 300), 19, 0), ((21, 199), 21, 0), ((20, 200), 10, 100)],
    ids=["the clock goes back", "the count goes back", "both stand still"],
)
def test_a_history_begins_anew_only_if_the_clock_or_the_count_goes_back(reading, begins_at, age):
    history = history_of((10, 100), (20, 200), reading)
    assert (history.begins_at, history.age(0)) == (begins_at, age)


def test_the_earlier_writes_are_spread_like_the_bytes_of_the_earlier_objects():
    history = history_of((10, 100), (20, 200))
    history.reach_back([(2, 3), (10, 50), (0, 4), (1, 1)], 40)
    assert (history.begins_at, [history.age(at) for at in (0, 1, 2, 10)]) == (0, [140, 120, 115, 100])


def test_a_sample_without_an_earlier_object_leaves_the_history_as_it_is():
    history = history_of((10, 100), (20, 200))
    history.reach_back([(15, 1)], 40)
    assert (history.begins_at, history.age(0)) == (10, 100)


@pytest.mark.parametrize("burst", [0, 1], ids=["steady", "bursts between idle times"])
def test_thinning_keeps_each_age_within_a_16th_in_bytes_and_in_time(burst):
    written = list(itertools.accumulate(10**6 if burst and now % 300 == 7 else 1 - burst for now in range(3000)))
    history = history_of(*enumerate(written))
    assert history.begins_at == 0
    for at, then in enumerate(written):
        assert history.age(at) == pytest.approx(written[-1] - then, rel=1 / 16)


@pytest.mark.parametrize("axis", [0, 1], ids=["time", "bytes"])
def test_a_gap_is_at_most_a_16th_of_its_age_also_if_only_time_or_only_bytes_go_on(axis):
    steps = range(10**6, 10**6 + MOST_READINGS + 1)
    history = history_of(*((0, step) if axis else (step, 0) for step in steps))
    kept = [reading[axis] for reading in history._readings]
    assert (kept[0], kept[-1], len(kept) < MOST_READINGS / 4) == (steps[0], steps[-1], True)
    assert all(end - begin <= max(1, (steps[-1] - end) / 16) for begin, end in itertools.pairwise(kept))


def test_readings_that_cannot_be_thinned_push_the_oldest_out(monkeypatch):
    monkeypatch.setattr(ageing, "MOST_READINGS", 4)
    history = history_of(*((now, now) for now in range(9)))
    assert (history.begins_at, history.age(6)) == (5, 2)

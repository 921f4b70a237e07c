"""How many calls a folder has in flight. The test's clock says how long each call takes."""

import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from kvledger.tiers.disk import distance as module
from kvledger.tiers.disk.distance import MOST_IN_FLIGHT, SLOW_CALLS, UNTIMED_CALLS, Call, Distance
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S


@pytest.fixture
def disk(tmp_path, monkeypatch):
    def call(seconds, answer=True):
        made.clock.now += seconds
        return answer

    made = SimpleNamespace(clock=FakeClock(), call=call, distance=Distance(tmp_path))
    monkeypatch.setattr(module, "time", SimpleNamespace(thread_time=FakeClock()))
    monkeypatch.setattr(module, "running_time", made.clock)
    monkeypatch.setattr(module.place, "is_networked", lambda _: False)
    return made


def test_a_disk_that_is_slow_only_for_existing_files_gets_many_calls_at_once(disk):
    distance = disk.distance
    distance.each(lambda exists: disk.call(0.001 * exists, exists), [True, True, False] * 2 * SLOW_CALLS)
    everybody, items = threading.Barrier(MOST_IN_FLIGHT, timeout=HANG_S), range(2 * MOST_IN_FLIGHT)
    assert distance.each(lambda item: (everybody.wait(), item)[1], items) == list(items)
    with pytest.raises(ZeroDivisionError):
        distance.each(lambda item: 1 / item, items)


def test_slow_reads_count_although_names_are_fast_and_large_reads_may_take_their_time(disk):
    for size, in_flight in ((16 << 20, 1), (64 << 10, MOST_IN_FLIGHT)):
        for _ in range(SLOW_CALLS):
            disk.distance.each(disk.call, [0.0])
            disk.distance.each(disk.call, [0.002], kind=Call.READ, size=size)
        assert (disk.distance.in_flight(Call.READ), disk.distance.is_far()) == (in_flight, False)


def test_a_short_round_trip_gets_few_calls_and_a_disk_that_is_fast_again_gets_no_threads(disk):
    disk.distance.each(disk.call, [0.0002] * SLOW_CALLS)
    assert 1 < disk.distance.in_flight(Call.NAME) < 10
    disk.clock.now += 2
    assert set(disk.distance.each(lambda _: threading.get_ident(), range(99))) == {threading.get_ident()}
    assert not disk.distance.is_far()


def test_fast_questions_are_seldom_timed_and_a_folder_that_turns_slow_is_still_noticed(disk):
    items = range(4 * UNTIMED_CALLS)
    with mock.patch.object(disk.distance, "timed", wraps=disk.distance.timed) as timed:
        assert disk.distance.each(str, items) == list(map(str, items))
    assert timed.call_count == 4
    disk.distance.each(disk.call, [0.0, *[0.001] * (UNTIMED_CALLS + SLOW_CALLS)])
    assert disk.distance.is_far()


def test_some_slow_calls_do_not_make_a_folder_distant(disk):
    """Beside a busy thread, a call often waits 5 ms for the interpreter lock."""
    disk.distance.each(disk.call, [0.0, *[0.005] * 10] * 10)
    assert not disk.distance.is_far()

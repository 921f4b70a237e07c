"""Faults: every one is counted, a kind is told once per interval, with how many there were since."""

import logging

import pytest

from kvledger.mooncake.answers import count_bad_answers
from kvledger.mooncake.codes import Code
from kvledger.runtime.faults import Faults
from tests.support.clock import FakeClock


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def faults(clock, caplog) -> Faults:
    caplog.set_level(logging.DEBUG, logger="kvledger.runtime.faults")
    return Faults("rank 3", interval_s=10.0, clock=clock)


def test_the_first_of_a_kind_is_told_at_once_with_code_and_meaning(faults, caplog):
    count_bad_answers(faults, "put", [-200])
    meaning = Code.NO_AVAILABLE_HANDLE.meaning
    assert caplog.messages == [f"kvledger rank 3: put NO_AVAILABLE_HANDLE: NO_AVAILABLE_HANDLE (-200): {meaning}"]


def test_later_ones_are_counted_and_told_together_after_the_interval(faults, clock, caplog):
    for clock.now in (0.0, 1.0, 9.9):
        count_bad_answers(faults, "put", [-900, -900])
    assert len(caplog.messages) == 1
    clock.now = 10.0
    count_bad_answers(faults, "put", [-900])
    assert len(caplog.messages) == 2
    assert "5 times since the last line" in caplog.messages[1]
    assert faults.counts() == {"put RPC_FAIL": 7}


def test_kinds_do_not_hide_each_other(faults, caplog):
    count_bad_answers(faults, "put", [-200, -900])
    count_bad_answers(faults, "get", [-900, 17])
    count_bad_answers(faults, "exists", [-54_321])
    faults.raised("get", ValueError("odd"))
    assert len(caplog.messages) == 6
    assert faults.counts() == {
        "put NO_AVAILABLE_HANDLE": 1,
        "put RPC_FAIL": 1,
        "get RPC_FAIL": 1,
        "get wrong size": 1,
        "exists code -54321": 1,
        "get ValueError": 1,
    }


def test_what_was_not_told_is_told_at_the_end_once(faults, caplog):
    for _ in range(3):
        count_bad_answers(faults, "put", [-900])
    faults.flush()
    faults.flush()
    assert [m for m in caplog.messages if "2 more" in m] == caplog.messages[1:]
    assert len(caplog.messages) == 2

"""The states of a tier's health."""

import threading

import pytest

from kvledger.background import LateError
from kvledger.faults import Faults
from kvledger.health import Health
from tests.support.processes import wait_until


@pytest.fixture
def now():
    return [0.0]


@pytest.fixture
def health(now):
    return Health(Faults("rank 0"), lambda: now[0], failures=2, pause_s=1.0, longest_s=5.0)


def test_failures_in_a_row_pause_only_their_kind_until_one_trial_works(health, now):
    health.failed("store")
    health.worked("load")
    assert health.allow("store")
    health.failed("store")
    assert (health.allow("store"), health.allow("load")) == (False, True)
    now[0] = 1.0
    assert [health.allow("store") for _ in range(2)] == [True, False]
    health.worked("store")
    assert (health.is_up("store"), health.faults.counts()) == (True, {})
    assert health.faults.transitions() == {f"store breaker {did}": 1 for did in ("opened", "probes", "closed")}


def test_a_lost_master_gets_no_trial_and_its_return_ends_each_pause(health, now):
    health.failed("store", silent=True)
    health.lose()
    now[0] = 100.0
    assert (health.allow("store"), health.allow("load")) == (False, False)
    health.regain(0)
    assert health.is_up("store")


def test_a_removal_that_came_during_the_recovery_keeps_the_store_away(health):
    health.lose(["a"])
    health.lose(["b"])
    health.regain(1)
    assert (health.is_away, health.owed) == (True, ["b"])


def test_a_tier_is_away_while_a_late_call_hangs(health):
    answers = threading.Event()
    with pytest.raises(LateError):
        health.call(lambda: answers.wait(30), 0.01)
    assert not health.allow("load")
    answers.set()
    wait_until(lambda: health.allow("load"))


def test_a_call_is_not_late_after_single_stretches_without_progress(health):
    progress, answers = [False, True] * 3, threading.Event()
    assert health.call(lambda: answers.wait(30), 0.01, lambda: progress.pop() if progress else not answers.set())

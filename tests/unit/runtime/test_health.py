"""The states of a tier's health."""

import contextlib
import threading
from unittest import mock

import pytest

from kvledger.runtime import background
from kvledger.runtime.background import LateError
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.processes import wait_until


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def health(clock):
    return Health(Faults("rank 0"), clock, failures=2, pause_s=1.0, longest_s=5.0)


def test_failures_in_a_row_pause_only_their_kind_until_one_trial_works(health, clock):
    health.failed("store")
    health.worked("load")
    assert health.allow("store")
    health.failed("store")
    assert (health.allow("store"), health.allow("load")) == (False, True)
    clock.now = 1.0
    assert [health.allow("store") for _ in range(2)] == [True, False]
    health.worked("store")
    assert (health.is_up("store"), health.faults.counts()) == (True, {})
    assert health.faults.transitions() == {f"store breaker {did}": 1 for did in ("opened", "probes", "closed")}


def test_a_lost_master_gets_no_trial_and_its_return_ends_each_pause(health, clock):
    health.failed("store", silent=True)
    health.lose()
    clock.now = 100.0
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
        health.call(lambda: answers.wait(HANG_S), 0.01)
    assert not health.allow("load")
    answers.set()
    wait_until(lambda: health.allow("load"))


def test_a_call_is_not_late_after_single_stretches_without_progress(health):
    progress, answers = [False, True] * 3, threading.Event()
    assert health.call(lambda: answers.wait(HANG_S), 0.01, lambda: progress.pop() if progress else not answers.set())


@contextlib.contextmanager
def late_call(health, end=lambda: None):
    """The call hangs during the block, and has ended with `end` afterwards."""
    answers, ended = threading.Event(), threading.Event()
    with pytest.raises(LateError) as late:
        health.call(lambda: (answers.wait(HANG_S), end()), 0.002)
    late.value.answer.add_done_callback(lambda _: ended.set())
    try:
        yield
    finally:
        answers.set()
        assert ended.wait(HANG_S)


def verdicts(health, kind="store"):
    return health.is_up(kind), health.has_failed(kind), health.rests(kind), health.allow(kind)


UP, AWAY = (True, False, False, True), (False, True, True, False)


def test_each_question_has_its_answer_in_each_state(health, clock):
    assert verdicts(health) == UP
    health.failed("store")
    assert (verdicts(health), health.faults.transitions()) == ((True, True, False, True), {})
    health.failed("store")
    assert (verdicts(health), verdicts(health, "load")) == (AWAY, UP)
    clock.now = 1.0
    assert verdicts(health) == (False, True, False, True)
    health.lose()
    assert (verdicts(health, "load"), health.hangs) == (AWAY, False)


@pytest.mark.parametrize(("longest_s", "pauses"), [(5.0, [1, 2, 4, 5, 5]), (0.0, [1] * 5)])
def test_each_failed_trial_doubles_the_pause_up_to_the_longest_and_a_success_begins_anew(clock, longest_s, pauses):
    health = Health(Faults("rank 0"), clock, pause_s=1.0, longest_s=longest_s)
    for pause_s in pauses * 2:
        health.failed("store")
        clock.now += pause_s - 0.25
        assert not health.allow("store")
        clock.now += 0.25
        assert health.allow("store")
        if clock.now == sum(pauses):
            health.worked("store")


def test_a_success_ends_a_row_of_failures_without_a_word(health):
    for _ in range(2):
        health.failed("store")
        health.worked("store")
    assert (verdicts(health), health.faults.transitions()) == (UP, {})


def test_the_first_silent_failure_begins_a_pause(health):
    health.failed("store", silent=True)
    assert verdicts(health) == AWAY


def test_the_return_of_the_master_ends_the_pause_of_every_kind(health):
    for kind in ("store", "load"):
        health.failed(kind, silent=True)
    health.regain(0)
    assert (verdicts(health), verdicts(health, "load")) == (UP, UP)


def test_a_call_that_works_does_not_bring_a_lost_master_back(health):
    health.lose(iter(["a"]))
    health.lose()
    assert health.call(lambda: 7, HANG_S) == 7
    health.worked("store")
    assert (verdicts(health), health.owed) == (AWAY, ["a"])


@pytest.mark.parametrize("end", [lambda: None, lambda: 1 / 0], ids=["returns", "raises"])
def test_a_tier_is_away_until_its_last_late_call_has_ended_in_any_way(health, end):
    with late_call(health, end):
        with late_call(health, end):
            pass
        health.regain(0)
        health.worked("store")
        assert (verdicts(health), health.hangs, health.is_lost) == (AWAY, True, False)
    assert verdicts(health) == UP


def test_a_late_call_gives_no_trial_and_its_end_ends_no_pause(health, clock):
    health.failed("store", silent=True)
    clock.now = 1.0
    with late_call(health):
        assert verdicts(health) == AWAY
    assert [health.allow("store") for _ in range(2)] == [True, False]


def test_the_end_of_a_late_call_does_not_bring_a_lost_master_back(health):
    with late_call(health):
        health.lose()
    assert verdicts(health) == AWAY


@pytest.mark.parametrize("error", [KeyError, TimeoutError])
def test_an_exception_in_time_reaches_the_caller_and_leaves_the_tier_up(health, error):
    with pytest.raises(error) as caught:
        health.call(mock.Mock(side_effect=error), HANG_S)
    assert (caught.type, verdicts(health)) == (error, UP)


def test_a_call_that_hangs_does_not_keep_the_process_from_ending(health):
    assert health.call(lambda: threading.current_thread().daemon, HANG_S)


@pytest.mark.parametrize("progress", [[False, False], [True, False, True, False, False]])
def test_a_call_is_late_after_two_halves_of_its_limit_without_progress(health, monkeypatch, progress):
    monkeypatch.setattr(background, "wait_running", wait := mock.Mock(return_value=False))
    with pytest.raises(LateError, match="8 s"):
        health.call(lambda: None, 8.0, iter(progress).__next__)
    assert [call.args[1] for call in wait.call_args_list] == [4.0] * len(progress)


def test_a_call_may_start_if_the_tier_comes_back_during_the_question(health, monkeypatch):
    is_up = health.is_up
    health.lose()
    monkeypatch.setattr(health, "is_up", lambda kind: (is_up(kind), health.regain(0))[0])
    assert health.allow("store")

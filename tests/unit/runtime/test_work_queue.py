"""The queue of upkeep, behind a first round that hangs."""

import contextlib
import math
import threading
from unittest import mock

import pytest

from harness.faults import Gate
from kvledger.runtime import work_queue
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.faults import Faults
from kvledger.runtime.work_queue import WorkQueue
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.processes import wait_until


@contextlib.contextmanager
def hanging(**sizes):
    """The first round ends with an exception when the block ends."""
    gate, rounds, faults = Gate(), [], Faults("test")

    def run(work):
        if work == ["first"]:
            gate.pass_through()
            raise KeyError
        queue.due_at = math.inf
        rounds.append(work)

    with contextlib.closing(WorkQueue("test", run, faults.contained("a round"), **sizes)) as queue:
        queue.put("first")
        assert gate.reached.wait(HANG_S)
        assert not queue.wait(0.0)
        yield queue, rounds
        gate.open()
        wait_until(lambda: rounds and queue.wait(0.0))
    assert faults.counts() == {"bug in a round": 1}


def test_a_full_queue_drops_its_oldest_work_but_none_of_size_0():
    with hanging(limit=2) as (queue, rounds):
        queue.put("removal", size=0)
        dropped = [queue.put(work) for work in "abc"]
    assert (dropped, rounds) == ([[], [], ["a"]], [["removal"], ["b"], ["c"]])


def test_a_round_takes_work_up_to_its_size():
    with hanging(round_size=2) as (queue, rounds):
        for work in "abc":
            queue.put(work)
    assert rounds == [["a", "b"], ["c"]]


def test_a_round_that_is_due_needs_no_work():
    with hanging() as (queue, rounds):
        queue.due_at = 0.0
    assert rounds == [[]]


@pytest.mark.parametrize(
    ("sizes", "dropped"),
    [([2, 2], []), ([2, 2, 1], [0]), ([1, 1, 1, 3], [0, 1]), ([1, 5, 1], [0, 1]), ([0, 4, 0, 4, 0], [1])],
    ids=["at the limit", "above", "several", "too large alone", "between work of size 0"],
)
def test_the_limit_counts_sizes_and_the_rest_keeps_its_order(sizes, dropped):
    with hanging(limit=4) as (queue, rounds):
        assert [gone for work, size in enumerate(sizes) for gone in queue.put(work, size)] == dropped
    assert rounds == [[work] for work in range(len(sizes)) if work not in dropped]


def test_dropping_all_work_spares_that_of_size_0_and_frees_the_whole_limit():
    with hanging(limit=2) as (queue, rounds):
        for work, size in zip("abcd", (0, 1, 0, 1), strict=True):
            queue.put(work, size)
        assert queue.drop_waiting() == ["b", "d"]
        assert (queue.put("e", 2), queue.wait(0.0)) == ([], False)
    assert rounds == [["a"], ["c"], ["e"]]


def test_a_round_counts_sizes_and_takes_even_work_that_is_too_large():
    with hanging(round_size=2) as (queue, rounds):
        for work, size in zip("abcdef", (5, 0.5, 0, 1, 1, 1), strict=True):
            queue.put(work, size)
    assert rounds == [["a"], ["b", "c", "d", "e"], ["f"]]


def test_work_does_not_wait_for_a_round_that_is_due_later():
    with hanging() as (queue, rounds):
        queue.due_at = 2.0**32
        queue.put("a")
    assert rounds == [["a"]]


@pytest.fixture
def held():
    """A queue whose rounds wait at the gate. Its thread must end with the queue."""
    gate, rounds = Gate(), []
    queue = WorkQueue("held", lambda work: (rounds.append(work), gate.pass_through()), Faults("test").contained("a"))
    yield queue, gate, rounds
    queue.close()
    gate.open()
    wait_until(lambda: not threads())


def threads():
    return [thread for thread in threading.enumerate() if thread.name == "kvledger-held"]


def test_the_thread_starts_with_the_first_work_and_does_not_keep_the_process_from_ending(held):
    queue, _, _ = held
    assert (queue.wait(0.0), queue.drop_waiting(), threads()) == (True, [], [])
    queue.put("a")
    assert [thread.daemon for thread in threads()] == [True]


def test_a_closed_queue_waits_for_nothing_and_starts_no_further_round(held):
    queue, gate, rounds = held
    queue.put("running")
    assert gate.reached.wait(HANG_S)
    queue.put("waiting")
    queue.due_at = 0.0
    queue.close()
    queue.close()
    queue.put("late", size=0)
    assert queue.wait(0.0)
    gate.open()
    wait_until(lambda: not threads())
    assert rounds == [["running"]]


def test_a_queue_that_was_closed_before_its_first_work_runs_nothing(held):
    queue, _, rounds = held
    queue.close()
    queue.put("late")
    wait_until(lambda: not threads())
    assert rounds == []


@pytest.mark.parametrize("end", ["the round ends", "the queue closes"])
def test_a_waiter_wakes_up_at_once(held, end):
    queue, gate, _ = held
    queue.put("a")
    assert gate.reached.wait(HANG_S)
    answer = call_in_thread("waiter", lambda: queue.wait(2 * HANG_S))
    wait_until(lambda: queue._changed._waiters)
    (gate.open if end == "the round ends" else queue.close)()
    assert answer.result(HANG_S)


def test_later_work_that_is_dropped_does_not_end_a_wait_for_earlier_work(held, monkeypatch):
    queue, gate, _ = held
    queue.put("running")
    assert gate.reached.wait(HANG_S)
    wait_for = queue._changed.wait_for

    def wait_while_another_thread_drops(*arguments):
        queue.put("later")
        queue.drop_waiting()
        return wait_for(*arguments)

    monkeypatch.setattr(queue._changed, "wait_for", wait_while_another_thread_drops)
    assert not queue.wait(0.0)


def test_each_wait_ends_at_its_own_time(held, monkeypatch):
    queue, _, _ = held
    monkeypatch.setattr(work_queue, "real_time", FakeClock(100.0))
    monkeypatch.setattr(queue._changed, "wait_for", wait_for := mock.Mock())
    queue.wait(7.0)
    for queue.due_at in (103.0, math.inf):
        queue._take()
    assert [call.args[1] for call in wait_for.call_args_list] == [7.0, 3.0, None]

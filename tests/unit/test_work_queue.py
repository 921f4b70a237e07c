"""The queue of upkeep, behind a first round that hangs."""

import contextlib
import math

from harness.faults import Gate
from kvledger.faults import Faults
from kvledger.work_queue import WorkQueue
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
        assert gate.reached.wait(30)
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

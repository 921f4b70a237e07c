"""Copied objects that wait for the store: in the order of their jobs, also those that come back."""

import torch

from kvledger.protocol import Result
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.send_queue import SaveProgress, SendQueue, SlotBatch
from tests.support.clock import FakeClock
from tests.support.ledgers import make_job

SLOT = Slot(0, 0, torch.empty(2, 8), 8)


def batch(job_id: int, first: int = 0, *, keep: bool = False) -> SlotBatch:
    return SlotBatch(SaveProgress(make_job(job_id, keep=keep), range(2)), range(first, first + 2), ["a", "b"], SLOT, 8)


def taken(send_queue: SendQueue, most: int = 100) -> list[tuple[int, int]]:
    """What can be taken now, without waiting."""
    rounds = iter([False, True])
    return [p.order for p in send_queue.take(most, lambda: next(rounds)) or ()]


def test_the_oldest_jobs_last_blocks_are_taken_first_as_many_as_fit():
    send_queue = SendQueue(FakeClock())
    for order in ((2, 0), (1, 2), (1, 0), (3, 0)):
        send_queue.add(batch(*order))
    assert taken(send_queue, most=5) == [(1, -2), (1, 0)]
    assert taken(send_queue, most=1) == [(2, 0)]
    assert taken(send_queue) == [(3, 0)]


def test_one_that_was_refused_goes_before_younger_ones_which_wait_with_it():
    """Else the store, once it has made room, would get old prompts' blocks last, and keep them longest."""
    clock = FakeClock()
    send_queue = SendQueue(clock)
    refused = batch(1)
    refused.due = 5.0
    send_queue.add(batch(2))
    send_queue.add(refused)
    assert taken(send_queue) == []
    clock.now = 5.0
    assert taken(send_queue) == [(1, 0), (2, 0)]


def test_what_is_to_be_kept_is_taken_by_itself():
    """A call to the store places all its objects alike."""
    send_queue = SendQueue(FakeClock())
    for job_id, keep in enumerate((False, True, True, False)):
        send_queue.add(batch(job_id, keep=keep))
    assert [taken(send_queue) for _ in range(3)] == [[(0, 0)], [(1, 0), (2, 0)], [(3, 0)]]


def test_a_call_carries_as_many_objects_as_it_may():
    send_queue = SendQueue(FakeClock())
    for job_id in (1, 2, 3):
        send_queue.add(batch(job_id))
    assert taken(send_queue, most=4) == [(1, 0), (2, 0)]


def test_what_waits_can_be_looked_at_and_taken_back():
    send_queue = SendQueue(FakeClock())
    send_queue.add(batch(1))
    assert [p.order for p in send_queue.waiting()] == [(1, 0)]
    assert [p.order for p in send_queue.drain()] == [(1, 0)]
    assert send_queue.waiting() == []


def test_a_job_ends_once_with_its_last_part_and_everything_that_became_of_its_objects():
    """The copying is a part, and so is each batch, in whichever order they end."""
    progress = SaveProgress(make_job(1), range(4))
    batches = [SlotBatch(progress, positions, ["a", "b"], SLOT, 8) for positions in ([0, 2], [1, 3])]
    for one in batches:
        progress.begin_batch()
        one.note(1, Result.DONE)
        assert one.rows == [0]
    assert progress.end_batch() is None
    batches[0].note(0, Result.REFUSED)
    well = [progress.goes_well]
    assert progress.end_batch() is None
    progress.worsen(Result.FAILED)
    assert [*well, progress.goes_well] == [True, False]
    assert progress.end_batch() == (Result.FAILED, (0, 1))

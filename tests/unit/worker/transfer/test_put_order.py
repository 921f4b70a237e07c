"""A save puts its last blocks first, and still leaves its first blocks in a store that has room for only some."""

import pytest

from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.unit.worker.ranks import PASSED, Rank, before, block_of, objects

BLOCKS = tuple(range(7))
"""Four slots. A block's number is its position."""


class SmallStore(Rank):
    """The store has room for so many objects, and evicts none."""

    def __init__(self, room: int, retry_s: float = 0.3) -> None:
        super().__init__()
        self.queue = SendQueue(self.clock)
        self.staged = StagedSave(self.context, self.staging, self.queue, refused_retry_s=retry_s)
        put = self.backend.put

        def put_one(key, pointers, sizes):
            return put([key], [pointers], [sizes])[0] if len(self.backend.objects) < room else Code.NO_AVAILABLE_HANDLE

        self.backend.put = lambda *columns, **_: [*map(put_one, *columns)]

    def save(self, objects_per_call: int = 2):
        self.staged.gather(self.start(Kind.STORE, BLOCKS), PASSED)
        while waiting := self.queue.waiting():
            self.clock.now = max(self.clock.now, waiting[0].due)
            self.staged.send(self.queue.take(objects_per_call, lambda: False))
        return self.reports()

    def stored(self) -> list[int]:
        """The oldest put comes first."""
        return [*map(block_of, self.backend.objects)]


@pytest.mark.parametrize("objects_per_call", [2, 7])
def test_the_last_blocks_are_put_first(objects_per_call):
    rank = SmallStore(room=7)
    assert (rank.save(objects_per_call), rank.stored()) == ([(Result.DONE, ())], [6, 5, 4, 3, 2, 1, 0])


@pytest.mark.parametrize("retry_s", [0.0, 0.3])
@pytest.mark.parametrize("objects_per_call", [2, 4, 7])
@pytest.mark.parametrize("room", BLOCKS)
def test_a_save_that_is_partly_refused_leaves_its_beginning(room, objects_per_call, retry_s):
    rank = SmallStore(room, retry_s)
    assert rank.save(objects_per_call) == [(Result.REFUSED, BLOCKS[room:])]
    assert rank.backend.objects == objects(*BLOCKS[:room])
    assert rank.clock.now <= retry_s


def test_a_save_removes_no_object_that_the_store_had_before():
    rank = SmallStore(room=3)
    rank.backend.objects = objects(6)
    assert (rank.save(), sorted(rank.stored())) == ([(Result.REFUSED, (2, 3, 4, 5))], [0, 1, 6])


@pytest.mark.parametrize(("answer", "faults"), [(Code.OBJECT_HAS_LEASE, []), (OSError(), ["remove OSError"])])
def test_an_object_that_cannot_be_removed_still_counts_as_stored(answer, faults):
    rank = SmallStore(room=1)
    rank.store.answers["remove", 6] = answer
    assert (rank.save(), rank.stored()) == ([(Result.REFUSED, BLOCKS[:6])], [6])
    assert [name for name in rank.faults.counts() if not name.startswith("put")] == faults


def test_the_room_of_a_removed_block_goes_to_the_earliest_block_of_a_slot():
    rank = SmallStore(room=1, retry_s=0.0)
    held = before(rank.store, "remove_unused", rank.stored)
    rank.save()
    assert (held, rank.stored()) == ([[6], [5], [3], [1]], [0])  # the slots are 6 5, 4 3, 2 1 and 0
    assert all(name.startswith("put") for name in rank.faults.counts())

"""The pipeline of staged loads: which piece comes next, and when a job ends."""

import itertools
import sys

import pytest

from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.transfer.load.loads import StagedLoad
from kvledger.worker.transfer.load.queue import LoadQueue
from tests.support.ledgers import make_job
from tests.unit.worker.ranks import PASSED, Rank, before, objects


class Pipeline(Rank):
    """A piece is one block, unless the job is long."""

    def __init__(self, threads=2):
        super().__init__()
        self.backend.objects = objects(*range(8))
        self.cache.zero_()
        load = StagedLoad(self.context, self.staging, self.staging.batch_objects)
        self.queue = LoadQueue(load, lambda _: PASSED, threads=threads, batch_bytes=1, below={}, prefetchers={})

    def accept(self, job_id, *blocks):
        self.ledger.accept(
            make_job(job_id, Kind.LOAD, block_ids=blocks, hashes=tuple(bytes([b]) for b in blocks), epoch="e")
        )

    def take(self):
        """The next piece, or None if a thread would have to wait."""
        return self.queue.take(iter([False, True, True, True]).__next__)

    def drain(self):
        """The job of each piece, in the order of one thread."""
        order = []
        while piece := self.take():
            order.append(piece.run.job.job_id)
            self.queue.run(piece)
        return order


def test_a_short_hit_passes_a_long_one_that_runs_and_a_long_one_that_is_queued():
    rank = Pipeline()
    rank.accept(1, 0, 1, 2)
    rank.queue.run(rank.take())
    rank.accept(2, 3, 4, 5, 6)
    rank.accept(3, 7)
    assert rank.drain() == [3, 1, 1, 2, 2, 2, 2]
    assert rank.reports() == [(Result.DONE, ())] * 3
    assert rank.cache.equal(rank.kv)


def test_short_hits_cannot_starve_a_long_one():
    rank, order = Pipeline(), []
    rank.accept(1, 0, 1, 2, 3)
    for job_id in range(2, 20):
        rank.accept(job_id, 7)
        piece = rank.take()
        order.append(piece.run.job.job_id)
        rank.queue.run(piece)
    assert order.count(1) == 4


def test_a_job_that_need_not_start_yet_can_still_be_cancelled():
    rank = Pipeline()
    rank.accept(1, 0, 1)
    rank.accept(2, 2, 3)
    assert [rank.take().run.job.job_id for _ in range(2)] == [1, 1]
    assert rank.ledger.cancel(2)


def test_one_job_leaves_a_lane_to_the_others():
    rank = Pipeline(threads=4)
    rank.accept(1, *range(6))
    assert [bool(rank.take()) for _ in range(4)] == [True, True, True, False]


@pytest.mark.parametrize("end", ["fails", "thread dies"])
def test_a_failed_job_is_reported_only_after_its_last_running_piece(end):
    rank = Pipeline()
    rank.accept(1, 0, 1, 2)
    first, second = rank.take(), rank.take()
    rank.store.answers["get", 1] = Code.OBJECT_NOT_FOUND
    (rank.queue.run if end == "fails" else rank.queue.lost)(second)
    assert (rank.reports(), rank.take()) == ([], None)
    rank.queue.run(first)
    assert [bad for _, bad in rank.reports()] == [(1, 2)]


def test_a_job_that_waits_for_a_lane_is_not_stuck():
    rank = Pipeline()
    rank.accept(1, 0, 1, 2)
    rank.accept(2, 7)
    short = rank.take()
    before(rank.store, "get", lambda: setattr(rank.clock, "now", 60.0))
    rank.queue.run(short)
    assert rank.ledger.expire() == []


def test_pieces_that_no_lane_will_take_fail():
    rank = Pipeline()
    rank.accept(1, 0, 1)
    rank.queue.run(rank.take())
    rank.queue.give_up_waiting()
    assert rank.reports() == [(Result.FAILED, (1,))]


def test_the_work_for_one_load_does_not_grow_with_the_loads_that_wait():
    def lines_run(waiting):
        rank, lines, before = Pipeline(), itertools.count(), sys.gettrace()
        for job_id in range(1, waiting + 1):
            rank.accept(job_id, 7)

        def count(frame, _event, _argument):
            next(lines)
            return count if "kvledger" in frame.f_globals["__name__"] else None

        sys.settrace(count)
        try:
            for _ in range(20):
                rank.queue.run(rank.take())
                rank.ledger.expire()
        finally:
            sys.settrace(before)
        return next(lines)

    assert lines_run(2000) < 1.05 * lines_run(200)


@pytest.mark.parametrize(
    ("blocks", "pieces"), [(1, [1]), (3, [1] * 3), (8, [2] * 4), (13, [2, 2, 2, 2, 2, 3]), (24, [3] * 8)]
)
def test_a_long_job_has_larger_pieces_and_as_many_for_each_thread(blocks, pieces):
    rank = Pipeline()
    rank.accept(1, *range(blocks))
    cut = [rank.take().run.groups[0], *rank.queue._memory.parts[1].waiting]
    assert [len(group.positions) for group in cut] == pieces
    assert [position for group in cut for position in group.positions] == list(range(blocks))


def test_a_piece_has_a_limited_number_of_objects(monkeypatch):
    monkeypatch.setattr("kvledger.worker.transfer.load.pieces.MOST_OBJECTS", 2)
    rank = Pipeline()
    rank.accept(1, *range(24))
    cut = [rank.take().run.groups[0], *rank.queue._memory.parts[1].waiting]
    assert [len(group.positions) for group in cut] == [2] * 12

"""What a staged save does about NaN. `memory/test_nan_check.py` tests how a NaN is found."""

import copy
import logging
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvledger.protocol import Kind, Result
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.transfer.last_layer import LastLayer
from kvledger.worker.transfer.objects import RankObjects
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.unit.worker.ranks import KV, PASSED, Rank, before, block_of

BLOCKS, ALL = (5, 2, 7), (0, 1, 2)


class Saver(Rank):
    """Its KV has no floats, so the bytes of block 7 stand for a NaN."""

    def __init__(self):
        super().__init__()
        spoiled = KV[7].numpy().tobytes()
        check = SimpleNamespace(
            layer="layer.0",
            rows_with_nan=lambda rows: [at for at, row in enumerate(rows) if row.tobytes().startswith(spoiled)],
        )
        self.context.objects.nan_checks[self.layout] = check
        self.context.objects.last_layers[self.layout] = LastLayer(CacheLayout(self.layout.layers), check)
        self.staged = StagedSave(
            self.context,
            self.staging,
            SendQueue(self.clock),
            refused_retry_s=1.0,
        )

    def save(self, blocks, job_id=1, **fields):
        self.staged.gather(self.start(Kind.STORE, blocks, job_id, **fields), PASSED)
        self.staged.send(self.staged.send_queue.drain())
        return self.reports()


def test_a_nan_fails_its_job_and_is_reported_with_its_position_and_layer(caplog):
    rank = Saver()
    assert rank.save(BLOCKS) == [(Result.FAILED, ALL)]
    assert (rank.calls(), list(rank.context.nan_blocks), rank.faults.counts()) == ([], [(1, 2)], {"NaN in KV": 1})
    (line,) = caplog.records
    assert line.levelno == logging.ERROR
    assert "the KV cache of layer.0 holds NaN" in line.getMessage()
    assert line.getMessage().endswith("its GPU, dtype and quantization (docs/guides/monitoring.md#kvledgernan)")


def sent_at_once(rank, blocks, **fields):
    """The blocks that the store gets if it takes each slot before the next is filled."""
    queue = rank.staged.send_queue
    before(rank.staging, "take", lambda: rank.staged.send(queue.drain()))
    rank.save(blocks, **fields)
    return [*map(block_of, rank.backend.objects)]


@pytest.mark.parametrize(
    ("blocks", "stored"), [((7, 1, 2, 3, 4), []), ((0, 1, 7, 3, 4, 5), [0, 1]), ((0, 1, 2, 3, 7), [0, 1, 2, 3])]
)
def test_the_slots_before_a_nan_are_stored_and_no_block_behind_it(blocks, stored):
    rank = Saver()
    assert sent_at_once(rank, blocks) == stored
    assert list(rank.context.nan_blocks) == [(1, blocks.index(7))]


def test_the_bits_of_a_partly_filled_block_do_not_change_the_order():
    assert sent_at_once(Saver(), BLOCKS, partial=(2,)) == [7, 2, 5]


def test_the_first_nan_of_a_slot_is_reported():
    rank = Saver()
    rank.cache[2] = KV[7]
    rank.save((2, 7))
    assert list(rank.context.nan_blocks) == [(1, 0)]


@pytest.mark.parametrize(("blocks", "reads"), [((1, 2), 0), ((1, 2, 3, 4), 2)])
def test_blocks_are_searched_before_their_copy_once_and_only_if_they_need_several_slots(blocks, reads):
    rank = Saver()
    made = before(rank.context.objects.last_layers[rank.layout].layout, "gather", lambda: None)
    assert (rank.save(blocks), len(made)) == ([(Result.DONE, ())], reads)


def test_released_blocks_are_not_searched():
    rank = Saver()
    reads = before(rank.context.objects.last_layers[rank.layout].layout, "gather", lambda: None)
    before(rank.staging, "take", lambda: rank.ledger.copied(1))
    assert (rank.save(BLOCKS), reads, rank.faults.counts()) == ([(Result.FAILED, ALL)], [], {"copy after release": 1})


def test_later_jobs_of_that_generation_are_dropped_and_other_generations_go_on():
    rank = Saver()
    rank.save((7,))
    assert rank.save((5,), job_id=2) == [(Result.DROPPED, (0,))]
    assert rank.faults.counts() == {"NaN in KV": 1, "dropped: computed on NaN": 1}
    assert rank.save((5,), job_id=3, generation=2) == [(Result.DONE, ())]


def test_only_the_newest_generations_with_nan_are_remembered():
    rank = Saver()
    for number in range(1, 258):
        rank.save((7,), job_id=number, generation=number)
    assert rank.save((5,), job_id=258, generation=2) == [(Result.DROPPED, (0,))]
    assert rank.save((5,), job_id=259, generation=1) == [(Result.DONE, ())]


def test_a_partly_filled_block_may_hold_any_bits():
    assert Saver().save(BLOCKS, partial=(2,)) == [(Result.DONE, ())]


@pytest.mark.parametrize("why", ["no floats", "partly filled"])
def test_a_group_that_cannot_be_checked_is_copied_only_after_the_others(monkeypatch, why):
    rank = Saver()
    groups_of = RankObjects.object_groups

    def split(objects, job):
        (whole,) = groups_of(objects, job)
        layout = copy.copy(rank.layout) if why == "no floats" else rank.layout
        return [replace(whole, positions=[0], layout=layout), replace(whole, positions=[1])]

    monkeypatch.setattr(RankObjects, "object_groups", split)
    queued = before(rank.staged.send_queue, "add", lambda: None)
    assert rank.save((5, 7), partial=(0,) if why == "partly filled" else ()) == [(Result.FAILED, (0, 1))]
    assert (queued, list(rank.context.nan_blocks)) == ([], [(1, 1)])

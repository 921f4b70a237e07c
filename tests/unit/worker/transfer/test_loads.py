"""Loads in both modes, of whole objects and of heads: a block counts only if the right bytes arrived."""

from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from kvledger.keys import Form
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.fence import Fence
from kvledger.worker.memory.gpudirect import choose_flush
from kvledger.worker.transfer.load.loads import DirectLoad, StagedLoad
from tests.support.cuda_driver import Driver
from tests.unit.worker.ranks import HUNG, PASSED, Rank, before, objects

BLOCKS = (5, 2, 7, 3)
"""Two slots."""
MODES = pytest.mark.parametrize("direct", [False, True], ids=["staged", "direct"])
WRITERS = pytest.mark.parametrize("writer", [2, 4], ids=["whole", "heads"])


class Loader(Rank):
    """The store has `BLOCKS` from an engine with `writer` shards."""

    def __init__(self, direct: bool, writer: int = 2, shards: int = 2) -> None:
        super().__init__(shards=shards, direct=direct)
        self.backend.objects = objects(*BLOCKS, shards=writer)
        self.forms = () if writer == shards else (Form(of=writer),) * len(BLOCKS)
        parts = self.context, self.staging
        self.lane = DirectLoad(*parts) if direct else StagedLoad(*parts, self.staging.batch_objects)

    def load(self, fence: Fence = PASSED, blocks: tuple[int, ...] = BLOCKS, **fields: Any) -> list[Any]:
        self.cache.zero_()
        self.lane.run(self.start(Kind.LOAD, blocks, forms=self.forms, **fields), fence)
        return self.reports()

    def filled(self) -> set[int]:
        """The blocks that were written. Each must have the right bytes."""
        written = self.cache.flatten(1).any(dim=1).nonzero().flatten().tolist()
        assert torch.equal(self.cache[written], self.kv[written])
        return set(written)


@WRITERS
def test_a_direct_load_flushes_after_each_get_and_before_its_report(writer):
    rank, seen = Loader(True, writer), []
    rank.lane = DirectLoad(rank.context, rank.staging, lambda: seen.append((rank.filled(), rank.reports())))
    assert rank.load() == [(Result.DONE, ())]
    assert seen == [({5, 2}, []), (set(BLOCKS), [])]


def test_after_a_failed_flush_bytes_may_still_move(tmp_path):
    rank, driver = Loader(True), Driver(tmp_path, flush_options=1)
    flush = choose_flush(torch.device("cuda", 1), "rdma", driver.path)
    rank.lane = DirectLoad(rank.context, rank.staging, flush)
    driver["flush_error"].value = 4
    assert (Result.DONE, ()) not in rank.load()
    assert rank.staging.quarantined() == 2


@MODES
@WRITERS
def test_a_missing_block_does_not_spoil_its_neighbour(direct, writer):
    rank = Loader(direct, writer)
    rank.store.answers["get", 7] = Code.OBJECT_NOT_FOUND
    assert rank.load() == [(Result.FAILED, (2,))]
    assert (rank.filled(), list(rank.faults.counts())) == ({5, 2, 3}, ["get OBJECT_NOT_FOUND"])


@MODES
@WRITERS
def test_swapped_objects_are_counted_and_removed_and_end_the_load(direct, writer):
    rank = Loader(direct, writer)
    held = rank.backend.objects
    *_, one, other = keys = list(objects(5, 2, shards=writer))
    held[one], held[other] = held[other], held[one]
    assert rank.load() == [(Result.FAILED, (0, 1, 2, 3))]
    assert (rank.faults.counts(), list(rank.context.store.damaged_loads)) == ({"get wrong checksum": 2}, [1])
    assert [key for key in keys if key in held] == keys[:writer], "the objects of the other rank stay"
    assert direct or not rank.filled()


@pytest.mark.parametrize(("code", "removed"), [(1, 1), (Code.CHECKSUM_MISMATCH, 1), (0, 0)])
def test_an_object_is_removed_if_the_answer_shows_wrong_bytes(code, removed):
    rank = Loader(direct=False)
    rank.store.answers["get", 7] = code
    assert rank.load() == [(Result.FAILED, (2,))]
    assert len(rank.backend.objects) == 8 - removed


@pytest.mark.parametrize(
    ("code", "more", "removed"),
    [
        (Code.INVALID_PARAMS, b"x", 1),
        (Code.TRANSFER_FAIL, b"x", 1),
        (Code.TRANSFER_FAIL, b"", 0),
        (Code.RPC_FAIL, b"x", 0),
    ],
)
def test_an_object_is_removed_if_its_get_may_have_failed_for_its_size_and_the_size_is_wrong(code, more, removed):
    rank, (_, key) = Loader(direct=False), objects(7, shards=2)
    rank.store.answers["get", 7] = code
    rank.backend.objects[key] += more
    assert [bad for _, bad in rank.load()] == [(2,)]
    assert (rank.faults.counts().get("get wrong checksum", 0), key not in rank.backend.objects) == (removed, removed)


@MODES
def test_the_wait_for_the_gpu_is_not_counted_as_time_of_the_load(direct):
    rank = Loader(direct)
    times = rank.context.load_times

    def takes(seconds: float) -> bool:
        rank.clock.now += seconds
        return True

    before(rank.store, "get", partial(takes, 0.25))
    times.open(1)
    assert rank.load(Fence(SimpleNamespace(query=partial(takes, 2.0)))) == [(Result.DONE, ())]
    assert (times.close(1), rank.clock.now > 2) == (0.5, True)


def test_the_trailer_of_an_earlier_direct_load_proves_nothing():
    rank = Loader(direct=True)
    assert rank.load(blocks=(5,)) == [(Result.DONE, ())]
    rank.store.answers["get", 5] = max(map(len, rank.backend.objects.values()))
    assert rank.load(blocks=(5,), job_id=2) == [(Result.FAILED, (0,))]


@MODES
def test_no_block_is_written_before_the_fence(direct):
    rank = Loader(direct)
    assert rank.load(HUNG) == [(Result.FAILED, (0, 1, 2, 3))]
    assert (rank.filled(), rank.faults.counts()) == (set(), {"load FenceTimeoutError": 1})


@pytest.mark.parametrize(
    ("owner", "method", "filled"),
    [("store", "get", set()), ("layout", "scatter", set(BLOCKS)), ("staging", "give_back", {5, 2})],
)
def test_a_staged_load_can_be_given_up_except_while_it_writes_blocks(owner, method, filled):
    rank = Loader(direct=False)
    before(getattr(rank, owner), method, partial(rank.ledger.give_up, 1))
    rank.load()
    assert rank.filled() == filled


def test_an_abandoned_load_is_reported_when_its_call_returns_and_begins_no_further_call():
    rank = Rank(direct=True)
    rank.backend.objects = objects(1, 2, 3)
    before(rank.store, "get", lambda: rank.ledger.abandon(1))
    DirectLoad(rank.context, rank.staging).run(rank.start(Kind.LOAD, (1, 2, 3)), PASSED)
    assert (rank.calls(), rank.reports()) == ([("get", [1, 2])], [(Result.FAILED, (0, 1, 2))])


def test_a_removal_that_raises_is_counted_and_does_not_spoil_the_load(monkeypatch):
    rank = Loader(direct=False)
    rank.store.answers["get", 7] = Code.CHECKSUM_MISMATCH
    monkeypatch.setattr(rank.store, "remove", Mock(side_effect=OSError))
    assert rank.load() == [(Result.FAILED, (2,))]
    assert rank.faults.counts()["remove OSError"] == 1


def test_a_good_load_of_two_batches_asks_the_gpu_once_and_the_master_for_no_sizes():
    rank = Loader(False)
    event = Mock()
    located = before(rank.store, "locate", lambda: None)
    assert rank.load(Fence(event)) == [(Result.DONE, ())]
    assert (event.query.call_count, located) == (1, [])

"""The keeper of a real folder, beside damaged objects, a disk that hangs, and a master that is away."""

import contextlib
import os
from unittest import mock

import pytest

from harness.faults import Fault
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.tiers.disk import tier as folder_module
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.transfer.keeper import errands
from kvledger.worker.transfer.keeper import writes as slot_writes
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.tiers import ROWS, damaged, key, stored
from tests.unit.worker.kept_rank import OTHER_TIER, kept_rank

SOURCES = pytest.mark.parametrize("source", OTHER_TIER)


@pytest.fixture
def rank(tmp_path):
    with kept_rank(tmp_path / "disk") as made:
        yield made


def lose_master(rank):
    for operation in ("exists", "remove"):
        rank.store.add(Fault(operation=operation, code=int(Code.RPC_FAIL)))
    rank.client.check()


@SOURCES
def test_a_damaged_object_is_removed_and_never_reaches_the_other_tier(rank, source):
    rank.tiers.place(source, 1, damaged(1, source))
    rank.tiers.place(source, 2)
    rank.use(1, 2)
    rank.settle()
    assert rank.tiers.held("memory") == rank.tiers.held("folder") == {2: stored(2)}
    assert sum(rank.side.snapshot().faults.values()) == 1


def test_a_file_appears_whole_also_while_a_second_writer_has_begun(rank):
    first = rank.hold(os, "rename")
    seen = []

    def look(*_):
        seen.append(rank.tiers.held("folder"))

    def let_the_first_writer_end(*_):
        first.open()
        rank.settle()

    rank.watch(folder_module, "fill_file", before=look)
    rank.save(1)
    assert first.reached.wait(HANG_S)
    assert seen == [{}]
    rank.watch(folder_module, "fill_file", before=let_the_first_writer_end)
    try:
        rank.tiers.folder.write(key(1), memoryview(stored(1)), len(stored(1)))
    finally:
        assert seen == [{}, {1: stored(1)}]


@pytest.mark.parametrize("has_master", [True, False], ids=["with a master", "without a master"])
def test_a_write_that_hangs_keeps_its_row_and_no_block(rank, has_master):
    if not has_master:
        lose_master(rank)
    all_rows, gate = rank.free_rows(), rank.hold(DiskTier, "write_all")
    rank.save(1)
    assert gate.reached.wait(HANG_S)
    (copier,), _ = rank.threads.stages[Kind.STORE]
    wait_until(lambda: copier.running is None)
    told = rank.collect()
    assert told.copied or told.reports
    wait_until(lambda: not rank.threads.running())
    assert len(all_rows - rank.free_rows()) == 1
    gate.open()
    rank.settle()
    assert (rank.tiers.held("folder"), rank.free_rows()) == ({1: stored(1)}, all_rows)


def test_writes_that_hang_leave_rows_for_saves_and_all_files_come_later(rank):
    all_rows, gate = rank.free_rows(), rank.hold(DiskTier, "write_all")
    names = range(1, ROWS + 2)
    for name in names:
        rank.save(name)
        assert rank.report().result is Result.DONE
        assert len(all_rows - rank.free_rows()) < ROWS
    gate.open()
    rank.settle()
    assert rank.tiers.held("folder") == {name: stored(name) for name in names}


def test_a_save_needs_no_master(rank):
    lose_master(rank)
    rank.save(1)
    rank.settle()
    assert (rank.report().result, rank.tiers.held("folder"), rank.store.addresses) == (Result.DONE, {1: stored(1)}, [])


@SOURCES
def test_a_discard_also_removes_what_a_running_copy_brings(rank, monkeypatch, source):
    monkeypatch.setattr(rank.side.keepers[0]._errands, "_limit", 1)
    rank.tiers.place(source, 1)
    gate = rank.hold(os, "rename") if source == "memory" else rank.hold(rank.store, "put")
    removals = []
    for owner in (rank.store, DiskTier):
        rank.watch(owner, "remove", after=lambda *_: removals.append(1))
    rank.use(1)
    assert gate.reached.wait(HANG_S)
    rank.discard(1)
    rank.use(2, 3)  # a keeper that is behind drops errands, but no removal
    wait_until(lambda: len(removals) == 2)
    gate.open()
    rank.settle()
    assert rank.tiers.held("memory") == rank.tiers.held("folder") == {}


def test_an_object_that_is_discarded_in_an_outage_does_not_come_back_with_the_master(rank):
    for tier in OTHER_TIER:
        rank.tiers.place(tier, 1)
    lose_master(rank)
    removals = []
    rank.watch(rank.client, "remove", after=removals.append)
    rank.discard(1)
    wait_until(lambda: len(removals) == 2)  # by the keeper, and by the discard's own thread
    rank.store.clear()
    for _ in range(2):
        rank.use(1)
        rank.settle()
        rank.client.check()
    assert rank.tiers.held("memory") == rank.tiers.held("folder") == {}


def test_a_keeper_that_hangs_drops_the_oldest_errands_above_its_limit_of_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(errands, "MOST_WAITING_BLOCKS", 4)
    with kept_rank(tmp_path / "disk") as rank:
        for name in range(1, 8):
            rank.tiers.place("memory", name)
        gate = rank.hold(os, "rename")
        rank.use(1)
        assert gate.reached.wait(HANG_S)
        for names in ([2], [3], [4, 5], [6, 7]):
            rank.use(*names)
        gate.open()
        rank.settle()
        assert sorted(rank.tiers.held("folder")) == [1, 4, 5, 6, 7]
        assert rank.side.keepers[0]._context.faults.counts() == {"disk behind": 2}


@contextlib.contextmanager
def hanging_writer(rank, saves):
    """The write of block 1 hangs during the block, and so many further saves have ended. Yields the files of each write."""
    writes = []
    gate = rank.hold(DiskTier, "write_all")
    rank.watch(DiskTier, "write_all", before=lambda _, files: writes.append(len(files)))
    for name in range(1, saves + 2):
        rank.save(name)
        rank.report()
        assert gate.reached.wait(HANG_S)
    wait_until(lambda: not rank.threads.running())
    yield writes
    gate.open()


@pytest.mark.parametrize(("limit", "value"), [("FILES_AT_ONCE", 2), ("BYTES_AT_ONCE", 2 * len(stored(1)))])
def test_waiting_saves_share_a_write_up_to_its_limits(rank, monkeypatch, limit, value):
    monkeypatch.setattr(slot_writes, limit, value)
    with hanging_writer(rank, 4) as writes:
        pass
    rank.settle()
    assert (sum(writes), max(writes)) == (5, 2)


def test_each_round_of_the_writer_gives_its_rows_back_before_the_next_round(rank, monkeypatch):
    monkeypatch.setattr(slot_writes, "FILES_AT_ONCE", 2)
    all_rows, lent = rank.free_rows(), []
    with hanging_writer(rank, 4):
        rank.watch(DiskTier, "write_all", before=lambda *_: lent.append(len(all_rows - rank.free_rows())))
    rank.settle()
    assert lent == [4, 2]


def test_a_writer_that_hangs_keeps_a_third_of_the_rows(rank):
    all_rows = rank.free_rows()
    rank.hold(rank.side.keepers[0]._marks, "mark")  # otherwise the keeper would borrow rows, too
    with hanging_writer(rank, ROWS):
        assert len(all_rows - rank.free_rows()) == ROWS // 3


def test_a_closed_keeper_takes_no_row_and_writes_no_file(rank):
    all_rows = rank.free_rows()
    rank.side.keepers[0].close(0.0)
    rank.side.keepers[0].close(0.0)
    rank.save(1)
    assert rank.report().result is Result.DONE
    rank.settle()
    assert (rank.free_rows(), rank.tiers.held("folder")) == (all_rows, {})


def test_a_keeper_is_not_idle_while_a_write_hangs_and_closes_all_the_same(rank):
    keeper = rank.side.keepers[0]
    with hanging_writer(rank, 0):
        assert not keeper.wait_idle(0.0)
        keeper.close(0.0)
        assert keeper.wait_idle(0.0)


def test_a_close_gives_errands_and_writes_one_time_together_before_it_ends_them(rank, monkeypatch):
    keeper, parts = rank.side.keepers[0], mock.Mock()
    monkeypatch.setattr(errands, "real_time", iter([100.0, 102.0, 103.0]).__next__)
    with mock.patch.multiple(keeper, _errands=parts.errands, writes=parts.writes):
        keeper.close(7.0)
    monkeypatch.undo()
    call = mock.call
    assert parts.mock_calls == [
        call.errands.wait(7.0),
        call.writes.wait(4.0),
        call.writes.close(),
        call.errands.close(),
    ]

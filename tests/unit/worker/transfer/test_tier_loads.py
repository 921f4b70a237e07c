"""One piece of a load from the disk tier: what it reads, what it leaves to the store's memory, and what it copies there."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from kvledger.keys import Form
from kvledger.protocol import Job, Kind, Prefetches, Result, Use
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.transfer.batch import JobRun
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.loads import TierLoad
from tests.support.limits import HANG_S
from tests.support.watched import for_rank
from tests.unit.worker.ranks import PASSED, Rank, objects

BLOCKS = (5, 2, 7, 3)
"""Two slots."""


class DiskRank(Rank):
    def __init__(self, root: Path) -> None:
        super().__init__()
        self.cache.zero_()
        self.folder = DiskTier(root, 1 << 30)
        self.folder.open()
        self.tier = for_rank(self.folder, self.context)
        self.context = replace(self.context, tiers=[self.tier])
        self.prefetcher = Prefetcher(self.context, self.tier, self.staging)

    def write(self, files: dict[str, bytes]) -> None:
        for key, data in files.items():
            self.folder.write(key, memoryview(data), len(data))

    def job(self, **fields: Any) -> Job:
        return self.start(Kind.LOAD, BLOCKS, from_disk=(0, 1, 2, 3), **fields)

    def load(self, job: Job) -> JobRun:
        load = TierLoad(self.context, self.staging, self.tier, self.prefetcher)
        run = load.begin(job, PASSED)
        load.attempt(run)
        assert self.prefetcher.wait_idle(HANG_S)
        return run

    def loaded(self) -> set[int]:
        return {block for block in BLOCKS if self.cache[block].equal(self.kv[block])}


@pytest.fixture
def rank(tmp_path):
    made = DiskRank(tmp_path)
    yield made
    made.prefetcher.close()
    made.tier.close(0.0)


def test_a_missing_file_is_left_to_the_memory(rank):
    rank.write(objects(5, 7, 3))
    run = rank.load(rank.job())
    assert (rank.loaded(), run.absent, run.has_failed) == ({5, 7, 3}, {1}, False)


def test_a_file_that_cannot_be_read_ends_the_load_after_its_batch(rank):
    rank.write(objects(5, 7, 3))
    (key,) = objects(2)
    Path(rank.folder.path(key)).mkdir(parents=True)
    run = rank.load(rank.job())
    assert (rank.loaded(), run.absent, run.outcome.result) == ({5}, set(), Result.FAILED)


@pytest.mark.parametrize("of", [0, 2], ids=["whole", "heads"])
def test_a_damaged_file_is_removed_and_its_load_is_noted(rank, of):
    key, data = objects(2, shards=of or 1).popitem()
    rank.write(objects(*BLOCKS, shards=of or 1) | {key: data[::-1]})
    run = rank.load(rank.job(forms=(Form(of=of),) * len(BLOCKS)))
    assert (rank.loaded(), run.outcome.result, list(rank.context.store.damaged_loads)) == ({5}, Result.FAILED, [1])
    assert (rank.folder.has_each([key]), rank.faults.counts()) == ([False], {"read_file wrong checksum": 1})


def test_a_load_waits_for_the_prefetch_of_each_batch_and_reads_only_the_rest(rank):
    rank.write(objects(*BLOCKS))
    names = (b"\5", b"\2", b"\7")
    rank.prefetcher.follow(Prefetches((0,), ((0, Use("e", names, from_disk=names)),)), ())
    assert rank.prefetcher.wait_idle(HANG_S)
    job = rank.job()
    rank.prefetcher.follow(Prefetches(()), [job])
    with mock.patch.object(rank.prefetcher, "await_copies", wraps=rank.prefetcher.await_copies) as waits:
        run = rank.load(job)
    assert waits.call_args_list == [mock.call([b"\5", b"\2"]), mock.call([b"\7", b"\3"])]
    assert (rank.loaded(), run.absent, run.prefetched) == ({3}, {0, 1, 2}, {0, 1, 2})


@pytest.mark.parametrize(("of", "copied"), [(0, (2,)), (2, ())], ids=["whole", "heads"])
def test_a_load_puts_the_whole_objects_that_no_save_will_bring_into_the_memory(rank, of, copied):
    rank.write(objects(*BLOCKS, shards=of or 1))
    rank.load(rank.job(copy_up=frozenset({1}), forms=(Form(of=of),) * len(BLOCKS)))
    assert (rank.loaded(), rank.backend.objects) == (set(BLOCKS), objects(*copied))


def test_a_load_puts_all_its_objects_if_the_spare_rows_come_one_by_one(rank, monkeypatch):
    monkeypatch.setattr(rank.staging, "take_spare", lambda _most: rank.staging.take(1, 0.0))
    rank.write(objects(*BLOCKS))
    rank.load(rank.job(copy_up=frozenset({0, 1, 3})))
    assert rank.backend.objects == objects(5, 2, 3)

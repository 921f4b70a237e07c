"""Loads from a real folder, on the rank's real threads. The tests move the clock. A FIFO in a file's place makes a read hang."""

import contextlib
import mmap
import os
import threading
from dataclasses import replace

import pytest

from kvledger.keys import CHECKED, COMPRESSED, RETIRED, Form
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.protocol import Kind, Result
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.memory.budget import Budget
from kvledger.worker.transfer.threads.readers import READERS
from kvledger.worker.transfer.threads.staged import StagedThreads
from tests.support.ledgers import make_job
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.watched import for_rank
from tests.unit.worker.ranks import PASSED, SETTINGS, before
from tests.unit.worker.two_layers import OWN, TwoLayerRank, stored

FORMS = (OWN, Form(COMPRESSED), Form(CHECKED, 1), Form(CHECKED, 4), Form(RETIRED), Form(RETIRED, 4))
DONE = (Result.DONE, ())


class FolderRank(TwoLayerRank):
    def __init__(self, root, way="loop", *, by_layer=False, with_folder=True):
        super().__init__(way, by_layer=by_layer)
        self.by_layer, self.fifos, self.jobs = by_layer, [], 0
        self.folder = DiskTier(root, 1 << 30)
        self.folder.open()
        tier = for_rank(self.folder, self.context)
        self.context = replace(self.context, tiers=[tier] if with_folder else [], slot_timeout_s=HANG_S)
        self.context.store.calls.meter.on = True
        self.cache.zero_()
        budget = Budget(SETTINGS.staging_bytes, SETTINGS.max_batch_bytes)
        self.threads = StagedThreads(
            SETTINGS, budget, self.context, lambda _: PASSED, 2, saves=True, loads=True, is_loading=lambda: False
        )
        self.threads.start(1)

    def close(self):
        self.threads.ask_to_stop()
        self.release_fifos()
        assert all(thread.join(HANG_S) for thread in self.threads.every())

    def write(self, block, form=OWN, change=lambda data: data, **options):
        """Returns the key of the block's last shard, which this rank needs."""
        for key, data in stored(block, form, by_layer=self.by_layer, **options).items():
            self.folder.write(key, memoryview(change(data)), len(change(data)))
        return key

    def hang(self, block):
        path = self.folder.path(self.write(block))
        os.unlink(path)
        os.mkfifo(path)
        self.fifos.append(path)

    def release_fifos(self):
        for path in self.fifos:
            with contextlib.suppress(OSError):  # nobody reads it
                os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK))

    def submit(self, *blocks, in_memory=(), form=OWN):
        self.jobs += 1
        from_disk = tuple(position for position, block in enumerate(blocks) if block not in in_memory)
        names, forms = tuple(bytes([block]) for block in blocks), (form,) * len(blocks)
        self.ledger.accept(
            make_job(self.jobs, Kind.LOAD, block_ids=blocks, hashes=names, epoch="e", forms=forms, from_disk=from_disk)
        )

    def load(self, *blocks, **options):
        self.submit(*blocks, **options)
        wait_until(lambda: (self.threads.silent_loads(), self.jobs in self.ledger.view().over)[1])  # as each step does
        (report,) = self.reports()
        return report

    def give_up_silent_loads(self):
        """Time passes, and then the rank does what `RankSide.collect` does."""
        self.clock.now += SETTINGS.silence_timeout_s + 1
        for job_id in self.threads.silent_loads():
            self.ledger.give_up(job_id)


@pytest.fixture
def make_rank(tmp_path):
    with contextlib.ExitStack() as exits:

        def make(*arguments, **options):
            return exits.enter_context(contextlib.closing(FolderRank(tmp_path, *arguments, **options)))

        yield make


@pytest.mark.parametrize("form", FORMS, ids=str)
@pytest.mark.parametrize(("way", "by_layer"), [("loop", False), ("loop as beside a GPU", True), ("PyTorch", False)])
def test_a_job_takes_files_from_the_folder_and_the_rest_from_memory(make_rank, way, by_layer, form):
    rank = make_rank(way, by_layer=by_layer)
    for block in (6, 1, 2, 5, 7):
        rank.write(block, form)
    for block in (0, 3):  # the lookup has seen block 3 in the folder, but its file is gone
        rank.backend.objects |= stored(block, form, by_layer=by_layer)
    assert rank.load(0, 6, 3, 1, 2, 5, 7, in_memory=[0], form=form) == DONE
    assert rank.loaded() == {0, 1, 2, 3, 5, 6, 7}
    assert {block for _, blocks in rank.calls() for block in blocks} == {0, 3}
    assert rank.faults.counts() == {}


def test_reads_are_counted_and_use_rows_of_whole_pages(make_rank):
    rank, places = make_rank(), []
    size = os.path.getsize(rank.folder.path(rank.write(1)))
    read_into = rank.folder.read_into

    def watched(key, row, top):
        places.append((row.obj.ctypes.data % mmap.PAGESIZE, len(row) % mmap.PAGESIZE))
        return read_into(key, row, top)

    rank.folder.read_into = watched
    assert rank.load(1, 2) == (Result.FAILED, (1,))
    assert set(places) == {(0, 0)}
    figures = rank.context.store.calls.meter.take({})
    assert figures[metrics.BYTES.series("1", "read_file")] == size
    assert figures[metrics.OBJECTS.series("1", "read_file", "OK")] == 1
    assert figures[metrics.OBJECTS.series("1", "read_file", "OBJECT_NOT_FOUND")] == 1
    assert metrics.CALL_TIME.series("1", "read_file") in figures


@pytest.mark.parametrize("form", [OWN, Form(COMPRESSED), Form(CHECKED, 1)], ids=str)
@pytest.mark.parametrize("way", ["loop", "PyTorch"])
def test_a_wrong_file_is_counted_and_deleted_and_the_object_in_memory_stays(make_rank, way, form):
    rank = make_rank(way)
    rank.backend.objects |= stored(2, form)
    damages = [
        {"flipped": True},
        {"change": lambda data: data[:-40]},
        {"change": lambda data: data + bytes(2 * mmap.PAGESIZE)},
        {"change": lambda _: b""},
        {"change": lambda _: stored(4, form).popitem()[1]},
    ]
    for count, damage in enumerate(damages, 1):
        right, wrong = rank.write(0, form), rank.write(2, form, **damage)
        assert rank.load(0, 2, form=form) == (Result.FAILED, (1,))
        assert (rank.loaded(), rank.folder.has(right), rank.folder.has(wrong)) == ({0}, True, False)
        assert rank.faults.counts() == {"read_file wrong checksum": count}
    assert rank.backend.objects == stored(2, form)


def test_disk_errors_cost_only_their_blocks_and_leave_the_breaker_closed(make_rank):
    rank = make_rank()
    rank.backend.objects |= stored(0)
    path = rank.folder.path(rank.write(1))
    os.unlink(path)
    os.symlink(path, path)
    for _ in range(SETTINGS.breaker_failures + 1):
        assert rank.load(0, 1, in_memory=[0]) == (Result.FAILED, (1,))
    assert rank.faults.counts() == {"read_file ELOOP": SETTINGS.breaker_failures + 1}
    assert (rank.loaded(), rank.threads.breakers()["load"]) == ({0}, False)


def test_files_load_while_the_breaker_is_open_and_do_not_close_it(make_rank):
    rank = make_rank()
    rank.write(1)
    rank.store.answers["get", 0] = Code.RPC_FAIL
    for _ in range(SETTINGS.breaker_failures):
        rank.load(0, in_memory=[0])
    rank.store.asked.clear()
    assert rank.load(1) == DONE
    assert rank.load(1, 0, in_memory=[0]) == (Result.UNAVAILABLE, (1,))
    assert rank.load(1, 2) == (Result.UNAVAILABLE, (1,))
    assert (rank.threads.breakers()["load"], rank.calls()) == (True, [])


def test_a_disk_that_hangs_costs_only_its_own_hits(make_rank):
    rank = make_rank()
    rank.backend.objects |= stored(7)
    rank.write(6)
    reads = before(rank.folder, "read_into", lambda: None)
    for block in range(READERS):
        assert rank.load(6) == DONE, "the threads that hang leave rows to the other threads"
        reads.clear()
        rank.hang(block)
        rank.submit(block)
        wait_until(lambda: reads)
        if block == READERS - 1:
            rank.submit(6)  # it waits for a thread
            wait_until(lambda: not rank.ledger.queued_blocks(Kind.LOAD))
        assert rank.load(7, in_memory=[7]) == DONE
        rank.give_up_silent_loads()
        waiting = [(Result.FAILED, (0,))] if block == READERS - 1 else []
        assert sorted(rank.reports()) == [*waiting, (Result.INDETERMINATE, (0,))]

    assert rank.load(7, 6, in_memory=[7]) == (Result.FAILED, (1,)), "without any time passing"
    assert rank.faults.counts() == {"read_file call silent": READERS, "read_file not tried": 2}
    assert (rank.threads.breakers()["load"], rank.context.store.calls.silence.threads()) == (False, set())
    assert rank.threads.obstacle(Kind.LOAD, range(rank.jobs + 1)) == ""

    wait_until(lambda: rank.release_fifos() or not rank.threads.running())
    assert rank.load(6) == DONE


def test_all_threads_of_the_folder_serve_one_job(make_rank):
    rank = make_rank()
    for block in range(8):
        rank.write(block)
    everybody = threading.Barrier(READERS, timeout=HANG_S)
    before(rank.folder, "read_into", everybody.wait)
    assert rank.load(*range(8)) == DONE


def test_a_rank_without_a_folder_has_no_threads_for_it_and_asks_the_store(make_rank):
    rank = make_rank(with_folder=False)
    rank.backend.objects |= stored(1)
    assert rank.load(1) == DONE
    assert [thread.name for thread in rank.threads.current()] == ["store", "put", "load", "load 2"]

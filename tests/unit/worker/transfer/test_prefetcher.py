"""A rank's prefetches from a real folder, and the loads that take them over. A batch has two blocks."""

import threading

import pytest

from harness.faults import Fault
from kvledger.mooncake.codes import Code
from kvledger.protocol import Result, StepPlan
from kvledger.tiers.disk import tier as folder_module
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.transfer.keeper import copies, prefetcher
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.tiers import KEYS, ROWS, damaged, key, kv, stored
from tests.unit.worker.kept_rank import kept_rank
from tests.unit.worker.transfer.test_keeper import lose_master

NAMES = list(range(1, 13))
WAYS = {
    "prefetch": lambda rank, *names: rank.prefetch(names),
    "load": lambda rank, *names: rank.load("folder", *names, copies_up=True),
}
BOTH_WAYS = pytest.mark.parametrize("copy", WAYS.values(), ids=WAYS)


@pytest.fixture
def rank(tmp_path):
    """`reads` has the name of each file that was read."""
    with kept_rank(tmp_path / "disk") as made:
        for name in NAMES:
            made.tiers.place("folder", name)
        made.reads = []
        made.watch(
            DiskTier, "read_each", before=lambda _, keys, _rows: made.reads.extend(int(k[-2:], 16) for k in keys)
        )
        yield made


@pytest.fixture
def one_thread(monkeypatch):
    monkeypatch.setattr(prefetcher, "THREADS", 1)


def assert_loaded(rank, load):
    assert rank.report().result is Result.DONE
    assert [rank.blocks[block].tobytes() for block in load.block_ids] == [kv(name) for (name,) in load.hashes]


def test_a_load_takes_a_finished_prefetch_from_the_memory(rank):
    rank.prefetch(NAMES)
    rank.settle()
    assert_loaded(rank, rank.load("folder", *NAMES))
    assert sorted(rank.reads) == NAMES


def test_a_load_takes_a_running_prefetch_over_and_no_file_is_read_twice(rank, one_thread, monkeypatch):
    monkeypatch.setattr(prefetcher, "running_time", FakeClock())
    monkeypatch.setattr(prefetcher.Prefetcher.await_copies, "__defaults__", (HANG_S,))
    names = NAMES[:8]
    gate = rank.hold(rank.store, "put")
    rank.prefetch(names)
    assert gate.reached.wait(HANG_S)
    load = rank.load("folder", *names, copies_up=True)
    wait_until(lambda: len(rank.reads) >= len(names))
    gate.open()
    assert_loaded(rank, load)
    rank.settle()
    assert (sorted(rank.reads), rank.tiers.held("memory")) == (names, {name: stored(name) for name in names})


def test_a_load_does_not_wait_for_a_put_that_hangs(rank):
    gate = rank.hold(rank.store, "put")
    rank.prefetch(NAMES)
    assert gate.reached.wait(HANG_S)
    assert_loaded(rank, rank.load("folder", *NAMES, copies_up=True))


@pytest.mark.parametrize(
    "mishap",
    [
        lambda rank: rank.tiers.objects.clear(),
        lambda rank: rank.tiers.place("memory", 3, damaged(3, "memory")),
        lambda rank: rank.store.add(Fault(operation="get", code=int(Code.RPC_FAIL))),
        lose_master,
    ],
    ids=["emptied", "damaged", "dead", "known to be dead"],
)
def test_the_files_serve_a_hit_whose_prefetch_the_memory_has_lost(rank, mishap):
    rank.prefetch(NAMES)
    rank.settle()
    mishap(rank)
    assert_loaded(rank, rank.load("folder", *NAMES))


def test_without_a_master_only_the_load_reads(rank):
    lose_master(rank)
    rank.prefetch(NAMES)
    rank.settle()
    assert_loaded(rank, rank.load("folder", *NAMES, copies_up=True))
    assert (sorted(rank.reads), rank.store.addresses) == (NAMES, [])


def test_a_memory_without_room_ends_the_prefetch(rank, one_thread, monkeypatch):
    monkeypatch.setattr(copies, "PAUSES_S", (0.0,))
    rank.store.add(Fault(operation="put", code=int(Code.NO_AVAILABLE_HANDLE)))
    rank.prefetch(NAMES)
    rank.settle()
    assert rank.reads == [1, 2]


def test_prefetches_follow_the_queue_and_read_a_common_prefix_once(rank, one_thread):
    rank.prefetch([1, 2, 9, 10], [1, 2, 5, 6], [3])
    rank.settle()
    assert rank.reads == [1, 2, 9, 10, 5, 6, 3]


def test_an_ended_prefetch_begins_no_further_read(rank, one_thread):
    gate = rank.hold(rank.store, "put")
    rank.prefetch(NAMES)
    assert gate.reached.wait(HANG_S)
    rank.prefetch()
    gate.open()
    rank.settle()
    assert rank.reads == [1, 2]


def test_an_admitted_request_reads_first(rank):
    gate = rank.hold(DiskTier, "read_into")
    rank.load("folder", 1)
    assert gate.reached.wait(HANG_S)
    rank.prefetch([2])
    assert not rank.side.keepers[0].wait_idle(0.1)
    assert rank.reads == [1]
    gate.open()
    rank.settle()
    assert rank.reads == [1, 2]


def test_only_the_save_of_a_loaded_hit_lets_other_loads_pass(rank, monkeypatch):
    monkeypatch.setattr("kvledger.worker.transfer.keeper.writes.LONGEST_PAUSE_S", HANG_S)
    assert_loaded(rank, rank.load("folder", 1))
    gate = rank.hold(DiskTier, "read_each")
    rank.load("folder", 2)
    is_put = threading.Event()
    rank.watch(rank.store, "put", before=lambda keys, *_: key(1) in keys and is_put.set())
    rank.save(20)
    rank.save(1)
    wait_until(lambda: 20 in rank.tiers.held("memory"))
    assert not is_put.wait(0.2)
    gate.open()
    wait_until(lambda: rank.collect() and 1 in rank.tiers.held("memory"))


def test_an_earlier_hit_has_its_lease_before_the_first_put_and_steps_renew_that_lease(rank, monkeypatch):
    monkeypatch.setattr(prefetcher, "RENEW_S", 0.0)
    rank.tiers.place("memory", 20)
    may_answer = threading.Event()
    leases = []
    rank.watch(rank.store, "exists", before=lambda keys: key(20) in keys and leases.append(may_answer.wait(HANG_S)))
    rank.prefetch([20], [1])
    assert not rank.side.keepers[0].wait_idle(0.5)
    put_too_early = 1 in rank.tiers.held("memory")
    may_answer.set()
    rank.settle()
    assert (put_too_early, len(leases)) == (False, 1)
    rank.side.bind(StepPlan(namespace=KEYS.agreement))
    wait_until(lambda: len(leases) == 2)


def test_reads_that_hang_leave_half_of_the_rows_to_saves(rank):
    all_rows = rank.free_rows()
    hanging = []
    rank.hold(DiskTier, "read_each")
    rank.watch(DiskTier, "read_each", before=lambda *_: hanging.append(1))
    rank.prefetch(NAMES)
    wait_until(lambda: len(hanging) == prefetcher.THREADS)
    assert len(all_rows - rank.free_rows()) <= ROWS // 2
    rank.save(20)
    assert rank.report().result is Result.DONE


@BOTH_WAYS
def test_a_damaged_file_is_removed_and_never_reaches_the_memory(rank, copy):
    rank.tiers.place("folder", 1, damaged(1, "folder"))
    copy(rank, 1, 2)
    rank.settle()
    assert rank.tiers.held("memory") == {2: stored(2)}
    assert 1 not in rank.tiers.held("folder")


@BOTH_WAYS
def test_no_clear_succeeds_between_the_read_and_the_put(rank, monkeypatch, copy):
    monkeypatch.setattr(folder_module, "CLEAR_WAIT_S", 0.0)
    outcomes = []
    rank.watch(DiskTier, "read_each", after=lambda *_: outcomes.append(rank.tiers.clear()))
    rank.watch(rank.store, "put", before=lambda *_: outcomes.append(rank.tiers.clear()))
    copy(rank, 1)
    rank.settle()
    assert outcomes == [False, False]
    assert rank.tiers.clear()


@BOTH_WAYS
def test_nothing_is_put_during_a_clear(rank, copy):
    with rank.tiers.folder.clearing():
        copy(rank, 1)
        rank.settle()
    assert rank.tiers.held("memory") == {}


@BOTH_WAYS
def test_a_discard_also_removes_what_a_running_copy_brings(rank, copy):
    gate = rank.hold(rank.store, "put")
    copy(rank, 1)
    assert gate.reached.wait(HANG_S)
    rank.discard(1)
    assert not rank.side.keepers[0].wait_idle(0.5)
    gate.open()
    rank.settle()
    assert rank.tiers.held("memory") == {}


@BOTH_WAYS
def test_a_put_without_a_final_answer_leaves_its_rows_in_quarantine(rank, copy):
    rank.store.add(Fault(operation="put", code=int(Code.TRANSFER_FAIL)))
    copy(rank, 1)
    rank.settle()
    ((address,),) = rank.store.addresses
    assert address not in rank.free_rows()


def test_a_silent_prefetch_is_noticed_in_a_step_without_jobs(rank):
    gate = rank.hold(DiskTier, "read_each")
    rank.prefetch([1])
    assert gate.reached.wait(HANG_S)
    rank.clock.now += 2 * rank.settings.silence_timeout_s
    assert not rank.side.has_work()
    assert rank.side.snapshot().faults == {"read_file call silent": 1}

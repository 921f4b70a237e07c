"""A rank with a folder gives no staging row away while the store or the disk may still move its bytes."""

import pytest

from harness.faults import Fault
from kvledger.errors import StoreError
from kvledger.mooncake.codes import Code
from kvledger.protocol import Result
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.transfer.load.into_blocks import BlockWriter
from tests.support.limits import HANG_S
from tests.support.tiers import SETTINGS, kv, stored
from tests.unit.worker.kept_rank import OTHER_TIER, kept_rank

NAMES = (1, 2)
"""One batch."""
ENDS = {
    "timeout": {"code": int(Code.TRANSFER_FAIL)},
    "timeout of the first object": {"code": int(Code.TRANSFER_FAIL), "positions": frozenset([0])},
    "timeout of the last object": {"code": int(Code.TRANSFER_FAIL), "positions": frozenset([1])},
    "late master": {"code": int(Code.RPC_TIMEOUT)},
    "owner gone": {"code": int(Code.REPLICA_IS_GONE)},
    "unknown code": {"code": -4711},
    "RuntimeError": {"error": RuntimeError()},
    "OSError": {"error": TimeoutError()},
    "StoreError": {"error": StoreError("transfer", None, "the test says so")},
}
PATHS = {
    "save": ("put", None, lambda rank: rank.save(*NAMES)),
    "load": ("get", "memory", lambda rank: rank.load("memory", *NAMES)),
    "load without its files": ("get", "memory", lambda rank: rank.load("folder", *NAMES)),
    "copy to the folder": ("get", "memory", lambda rank: rank.use(*NAMES)),
    "copy to memory": ("put", "folder", lambda rank: rank.use(*NAMES)),
}
"""The call that moves bytes, the tier that has the objects, and what starts the work."""


@pytest.fixture
def rank(tmp_path):
    with kept_rank(tmp_path / "disk") as made:
        yield made


def run(rank, path, *faults):
    operation, source, begin = PATHS[path]
    for name in NAMES if source else ():
        rank.tiers.place(source, name)
    for fault in faults:
        rank.store.add(Fault(operation=operation, **fault))
    begin(rank)
    rank.settle()


def assert_quarantine(rank):
    """The rows of all calls so far are out of use for exactly `quarantine_s`."""
    rows = [address for call in rank.store.addresses for address in call]
    assert 0 < len(rows) == len(set(rows)), "no row is in two calls"
    rank.clock.now += 0.99 * SETTINGS.quarantine_s
    assert rank.free_rows().isdisjoint(rows)
    rank.clock.now += 0.02 * SETTINGS.quarantine_s
    assert rank.free_rows().issuperset(rows)


@pytest.mark.parametrize(
    ("path", "end"),
    # The folder's threads hand each missing file over alone, so those gets have no second object.
    [(path, end) for path in PATHS for end in ENDS if not ("its files" in path and "last" in end)],
)
def test_a_call_without_a_final_answer_leaves_its_rows_in_quarantine(rank, path, end):
    run(rank, path, ENDS[end])
    assert_quarantine(rank)
    assert Result.DONE not in [report.result for report in rank.collect().reports]


@pytest.mark.parametrize("path", ["save", "load"])
def test_a_thread_that_dies_in_a_call_leaves_its_rows_in_quarantine(rank, path):
    run(rank, path, {"error": SystemExit()})
    assert_quarantine(rank)


@pytest.mark.parametrize("code", [Code.NO_AVAILABLE_HANDLE, Code.RPC_FAIL], ids=["full", "master away"])
@pytest.mark.parametrize("path", ["save", "copy to memory"])
def test_a_final_answer_for_another_object_neither_frees_the_slot_nor_sends_it_again(rank, path, code):
    run(rank, path, {"code": int(code)}, ENDS["timeout of the last object"])
    assert_quarantine(rank)


@pytest.mark.parametrize("path", PATHS)
def test_a_final_failure_frees_the_rows_at_once(rank, path):
    all_rows = rank.free_rows()
    run(rank, path, {"code": int(Code.RPC_FAIL)})
    assert rank.store.addresses
    assert rank.free_rows() == all_rows


@pytest.mark.parametrize("path", ["load", "copy to the folder"])
def test_nobody_takes_bytes_from_a_get_that_may_still_write(rank, path):
    """The rows have the right bytes now, but may change after a check."""
    run(rank, path, ENDS["timeout"] | {"transfer": True})
    assert (rank.blocks.any(), rank.tiers.held("folder")) == (False, {})


@pytest.mark.parametrize("end", ["timeout", "RuntimeError"])
@pytest.mark.parametrize(("source", "operation"), [("memory", "get"), ("folder", "put")])
def test_the_keeper_ends_its_errand_at_such_a_call_and_does_the_next_errand(rank, source, operation, end):
    names = range(1, 7)
    for name in names:
        rank.tiers.place(source, name)
    rank.store.add(Fault(operation=operation, call=1, **ENDS[end]))
    rank.use(*names)
    rank.settle()
    assert len(rank.store.addresses) == 1
    rank.use(*names)
    rank.settle()
    unsure, *later = rank.store.addresses
    assert all(set(unsure).isdisjoint(call) for call in later)
    assert rank.tiers.held(OTHER_TIER[source]) == {name: stored(name) for name in names}


@pytest.mark.parametrize("tier", ["memory", "folder"])
def test_a_read_that_returns_late_has_kept_its_row_and_writes_no_block(rank, tier):
    rank.tiers.place(tier, 1)
    all_rows = rank.free_rows()
    gate = rank.hold(rank.store, "get") if tier == "memory" else rank.hold(DiskTier, "read_into")
    rank.load(tier, 1)
    assert gate.reached.wait(HANG_S)
    rank.clock.now += SETTINGS.silence_timeout_s + 1
    assert [report.bad for report in rank.collect().reports] == [(0,)]
    rank.clock.now += 100 * SETTINGS.quarantine_s
    assert len(all_rows - rank.free_rows()) == 1
    gate.open()
    rank.settle()
    assert (rank.blocks.any(), rank.collect().reports) == (False, [])
    assert (rank.free_rows(), rank.tiers.held(tier)) == (all_rows, {1: stored(1)})


@pytest.mark.parametrize("tier", ["memory", "folder"])
def test_a_load_keeps_its_row_until_the_block_has_the_bytes(rank, tier):
    rank.tiers.place(tier, 1)
    all_rows, taken = rank.free_rows(), []
    rank.watch(BlockWriter, "from_rows", after=lambda *_: taken.extend(all_rows - rank.free_rows()))
    (block,) = rank.load(tier, 1).block_ids
    rank.settle()
    assert (len(taken), rank.blocks[block].tobytes()) == (1, kv(1))

"""A rank's keepers, prefetchers and readers with two tiers at once, after the first epoch. All work takes several batches."""

import itertools
import mmap
from dataclasses import replace

import pytest
import torch

from harness.faults import Fault, Gate
from harness.memory_store import MemoryStore
from harness.ranks import BareRank
from kvledger.keys import Heads, KeySpace
from kvledger.mooncake.codes import Code
from kvledger.protocol import Discard, Job, Kind, Prefetches, Result, StepPlan, Use
from kvledger.settings.storage import Storage
from kvledger.worker.transfer.keeper import copies, marks, writes
from tests.support.clock import FakeClock
from tests.support.dict_tier import DictTier
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.unit.worker.ranks import KV, SETTINGS, before, block_of, enough_memory, faulty, objects

BLOCKS = range(8)
PLACES = ("memory", "far", "near", "near", "far", "near", "far", "far")
"""Of the hit's blocks."""
NEAR, FAR = ([block for block in BLOCKS if PLACES[block] == name] for name in ("near", "far"))
BELOW = tuple(BLOCKS[1:])
NAMES = tuple(bytes([block]) for block in BLOCKS)
HIT = Use("e", NAMES, from_disk=NAMES[1:], tiers=PLACES[1:])
ALL = objects(*BLOCKS)
EITHER_TIER = pytest.mark.parametrize(("one", "other"), [("near", "far"), ("far", "near")])


class TwoTierRank(BareRank):
    """A batch of a save or a copy has two blocks, and a load reads one block at a time."""

    limit_s = HANG_S

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.memory = MemoryStore()
        self.tiers = {name: DictTier(name) for name in ("near", "far")}
        self.cache = torch.zeros_like(KV)
        self._ids = itertools.count(1)
        settings = replace(SETTINGS, staging_bytes=128 * mmap.PAGESIZE, max_batch_bytes=2 * KV[0].nbytes)
        keys = KeySpace(namespace="n", heads=Heads(4, 1))
        parts = {"tiers": list(self.tiers.values()), "clock": self.clock}
        with enough_memory():
            storage = Storage(settings=settings)
            super().__init__(storage, keys, faulty(self.memory), {"layer": self.cache}, len(KV), **parts)
        self.settle()

    def place_hit(self) -> None:
        for (key, data), place in zip(ALL.items(), PLACES, strict=True):
            self.tiers.get(place, self.memory).objects[key] = data

    def settle(self) -> None:
        wait_until(lambda: not self.threads.running(), pause_s=0.002)
        for keeper in self.side.keepers:
            assert keeper.wait_idle(HANG_S)

    def step(self, **news) -> None:
        self.side.bind(StepPlan(namespace=self.keys.agreement, **news))
        self.settle()

    def prefetch(self, *hits: Use) -> None:
        new = {next(self._ids): hit for hit in hits}
        self.step(prefetches=Prefetches(tuple(new), tuple(new.items())))

    def job(self, kind: Kind, blocks=BLOCKS, **fields) -> Job:
        return Job(next(self._ids), kind, 1, tuple(blocks), tuple(NAMES[block] for block in blocks), "e", **fields)

    def load_of(self, blocks=BLOCKS, **fields) -> Job:
        tiers = {position: PLACES[block] for position, block in enumerate(blocks) if block in BELOW}
        return self.job(Kind.LOAD, blocks, from_disk=tuple(tiers), tiers=tuple(tiers.values()), **fields)

    def load(self, **fields) -> list[int]:
        """Returns the blocks that have arrived."""
        (report,) = self.run(self.load_of(**fields))
        self.settle()
        arrived = [block for block in BLOCKS if block not in report.bad]
        assert self.cache[arrived].equal(KV[arrived])
        return arrived

    def save(self) -> Result:
        self.cache.copy_(KV)
        (report,) = self.run(self.job(Kind.STORE))
        self.settle()
        return report.result

    def reads(self) -> list[list[int]]:
        return [sorted(map(block_of, tier.reads)) for tier in self.tiers.values()]


@pytest.fixture
def rank(monkeypatch):
    monkeypatch.setattr(copies, "KEYS_PER_QUESTION", 2)
    monkeypatch.setattr(writes, "FILES_AT_ONCE", 1)
    monkeypatch.setattr("kvledger.worker.side.AFTER_LOAD_S", 0.0)
    made = TwoTierRank()
    yield made
    made.side.close()


WAYS_UP = {
    "prefetch": lambda rank: rank.prefetch(HIT),
    "load": lambda rank: rank.load(copy_up=frozenset(BELOW)),
    "use": lambda rank: rank.step(uses=(HIT,)),
}
EACH_WAY_UP = pytest.mark.parametrize("copy", WAYS_UP.values(), ids=WAYS_UP)


@EACH_WAY_UP
def test_each_object_reaches_the_memory_by_one_read_of_its_own_tier(rank, copy):
    rank.place_hit()
    copy(rank)
    assert (rank.memory.objects, rank.reads(), rank.side.snapshot().faults) == (ALL, [NEAR, FAR], {})


@EACH_WAY_UP
@EITHER_TIER
def test_a_failing_tier_does_not_stop_the_copies_from_the_other(rank, copy, one, other):
    rank.place_hit()
    wanted = rank.memory.objects | rank.tiers[other].objects
    rank.tiers[one].error = OSError()
    copy(rank)
    assert rank.memory.objects == wanted


@EACH_WAY_UP
@pytest.mark.parametrize("block", NEAR[:2])
def test_only_the_object_that_a_full_memory_has_refused_is_put_again(rank, copy, block):
    rank.place_hit()
    rank.client.answers["put", block] = Code.NO_AVAILABLE_HANDLE
    copy(rank)
    puts = [block_of(key) for operation, keys in rank.client.asked if operation == "put" for key in keys]
    assert sorted(puts) == sorted([*BELOW, *[block] * (len(copies.PAUSES_S) - 1)])


def test_all_loads_of_a_step_take_their_prefetches_from_the_memory(rank):
    rank.place_hit()
    rank.prefetch(
        *(Use("e", NAMES[part], from_disk=NAMES[part], tiers=PLACES[part]) for part in (slice(1, 4), slice(4, 8)))
    )
    rank.run(rank.load_of([0]), rank.load_of(BLOCKS[1:4]), rank.load_of(BLOCKS[4:]))
    assert rank.cache.equal(KV)
    assert rank.reads() == [NEAR, FAR]


def test_each_tier_serves_its_own_part_of_a_prefetch_that_the_memory_has_lost(rank):
    rank.place_hit()
    rank.prefetch(HIT)
    for key in objects(*BELOW):
        del rank.memory.objects[key]
    assert rank.load() == list(BLOCKS)
    assert rank.reads() == [sorted(2 * NEAR), sorted(2 * FAR)]


def test_both_tiers_prefetch_again_after_a_load(rank):
    rank.place_hit()
    rank.load()
    rank.prefetch(HIT)
    assert rank.memory.objects == ALL


@pytest.mark.parametrize("in_memory", [True, False])
def test_the_memory_is_asked_for_what_either_tier_has_lost(rank, in_memory):
    rank.place_hit()
    lost = dict(tier.objects.popitem() for tier in rank.tiers.values())
    if in_memory:
        rank.memory.objects.update(lost)
    assert set(BLOCKS) - set(rank.load()) == (set() if in_memory else {NEAR[-1], FAR[-1]})


@EITHER_TIER
def test_after_a_damaged_load_only_the_damaged_tier_loses_objects_and_it_loses_all_wrong_ones(rank, one, other):
    rank.place_hit()
    rank.tiers[one].objects = {key: data[::-1] for key, data in rank.tiers[one].objects.items()}
    rank.tiers[other].objects = dict(ALL)
    assert rank.load() == [block for block in BLOCKS if PLACES[block] != one]
    assert (rank.tiers[one].objects, rank.tiers[other].objects) == ({}, ALL)


@EITHER_TIER
def test_a_silent_tier_fails_its_own_load_and_delays_no_load_from_the_other(rank, one, other):
    rank.place_hit()
    gate = Gate(timeout_s=HANG_S)
    before(rank.tiers[one], "read_each", gate.pass_through)
    hanging, passing = (rank.load_of([PLACES.index(name)], reply_to=name) for name in (one, other))
    try:
        rank.submit(hanging, passing)
        assert gate.reached.wait(HANG_S)
        wait_until(lambda: rank.collect().reports)
        rank.clock.now += 2 * rank.settings.silence_timeout_s
        rank.collect()
        assert (rank.finished_loads, rank.bad_blocks) == ([other, one], list(hanging.block_ids))
    finally:
        gate.open()


@pytest.mark.parametrize("has_room", [True, False], ids=["from the slots", "from the memory"])
def test_a_save_reaches_both_tiers(rank, monkeypatch, has_room):
    if not has_room:
        monkeypatch.setattr(writes, "LENT_SHARE", 1000)
    assert rank.save() is Result.DONE
    assert [tier.objects for tier in rank.tiers.values()] == [ALL, ALL]


@EITHER_TIER
@pytest.mark.parametrize("has_memory", [True, False])
def test_a_save_reaches_the_only_writable_tier(rank, one, other, has_memory):
    rank.tiers[one].is_writable = False
    if not has_memory:
        rank.client.add(Fault(operation="exists", code=int(Code.RPC_FAIL)))
    assert rank.save() is Result.DONE
    assert (rank.tiers[one].objects, rank.tiers[other].objects) == ({}, ALL)


@EITHER_TIER
def test_a_tier_that_fails_to_write_keeps_no_row_and_the_other_gets_the_save(rank, one, other):
    rank.tiers[one].error = OSError()
    assert rank.save() is Result.DONE
    assert rank.tiers[other].objects == ALL
    staging = rank.threads.save.staging
    free = iter(lambda: staging.take(len(staging), 0.0, alone=True), None)
    assert sum(len(slot.rows) for slot in free) == len(staging)


def test_all_uses_of_a_step_fill_the_gaps_of_both_tiers(rank):
    rank.place_hit()
    rank.memory.objects.update(ALL)
    rank.step(uses=(Use("e", NAMES[:6]), Use("e", NAMES[6:])))
    assert [tier.objects for tier in rank.tiers.values()] == [ALL, ALL]


def test_the_marks_of_an_earlier_epoch_hide_no_gap(rank, monkeypatch):
    monkeypatch.setattr(marks, "FEW", 2)
    rank.memory.objects.update(ALL)
    earlier = dict.fromkeys(rank.keys.object_keys(shard=0, names=NAMES, epoch=""), b"")
    rank.tiers["near"].objects = earlier | objects(BLOCKS[0], BLOCKS[-1])
    rank.step(uses=(Use("", NAMES), Use("e", NAMES)))
    assert rank.tiers["near"].objects == earlier | ALL


def test_all_discards_of_a_step_reach_the_memory_and_both_tiers(rank):
    rank.save()
    rank.step(discard=(Discard(NAMES[1:4], "e"), Discard(NAMES[4:], "e")))
    assert [place.objects for place in (rank.memory, *rank.tiers.values())] == [objects(0)] * 3

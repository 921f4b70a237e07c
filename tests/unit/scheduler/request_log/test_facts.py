"""The sizes in a record. Two ranks have full attention in blocks of 4 tokens, and a window of 8 tokens."""

import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from harness.memory_store import MemoryStore
from kvledger.keys import KeySpace
from kvledger.mooncake.master_metrics import Space
from kvledger.scheduler.request_log.facts import EngineFacts
from kvledger.scheduler.request_log.format import Facts
from kvledger.settings.config import Settings
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Stored
from tests.support import plans
from tests.support.contexts import make_context

KEYS = KeySpace(namespace="n")
PLAN = replace(plans.make_plan(plans.full(), plans.sliding(window=8)), num_ranks=2)
DISK_BYTES = 7 << 20
SIZES = {
    "token_bytes": 2 * 100 / 4,
    "state_bytes": 2 * 2 * 30,
    "cache_size": 9,
    "cache_per_token": 1 / 4,
    "cache_per_state": 2,
}


def objects(end=12):
    return {
        KEYS.object_key(shard=shard, name=bytes([group, end]), epoch="e"): bytes(size)
        for group, size in enumerate((100, 30))
        for shard in (0, 1)
    }


def measure(memory=None, files=None, *, ends=(4, 12), tokens=20, space=None, error=None, plan=PLAN):
    context = make_context(settings=Settings(), plan=plan, keys=KEYS)
    turn = SimpleNamespace(ends=ends, tokens=tokens, name_of=lambda piece: bytes([piece.group.index, piece.end]))
    client = None if memory is None else MemoryStore(memory)
    with tempfile.TemporaryDirectory() as root:
        folder = DiskTier(Path(root), DISK_BYTES)
        folder.open()
        folder.write_all([Stored(key, memoryview(data), len(data)) for key, data in (files or {}).items()])
        if error:
            folder.read_each = folder.figures = mock.Mock(side_effect=error)
        return EngineFacts(context, client, lambda: space, [folder] if files else []).measure(turn, "e")


def test_the_sizes_are_those_of_the_stored_objects_of_all_ranks():
    space = Space({}, {"memory": 500, "disk": 600}, 0)
    expected = Facts(**SIZES, memory_bytes=500, disk_bytes=600, compressed=True)
    assert measure(objects(), space=space, plan=replace(PLAN, packs=True)) == expected


@pytest.mark.parametrize("memory", [None, {}], ids=["no client", "empty memory"])
def test_the_folder_tells_what_the_memory_lacks(memory):
    assert measure(memory, objects()) == Facts(**SIZES, disk_bytes=DISK_BYTES)


@pytest.mark.parametrize("tier", ["memory", "files"])
@pytest.mark.parametrize("lacking", range(4))
def test_nothing_is_known_while_an_object_is_missing(tier, lacking):
    stored = objects()
    del stored[list(stored)[lacking]]
    assert measure(**{tier: stored}) is None


def test_the_policy_and_the_capacities_are_known_before_anything_is_stored():
    context = make_context(settings=Settings(write_policy="write_back"), plan=plans.make_plan(plans.full()))
    facts = EngineFacts(context, None, lambda: Space({}, {"memory": 500}, 0), []).known()
    assert facts == Facts(cache_size=9, cache_per_token=1 / 4, memory_bytes=500, writes_back=True)


def test_a_folder_that_fails_costs_only_its_own_figures():
    assert [measure(memory, objects(), error=OSError) for memory in (objects(), {})] == [Facts(**SIZES), None]


def test_a_turn_without_a_state_is_measured_at_its_last_whole_block_if_it_has_one():
    assert [measure(objects() | objects(0), ends=(), tokens=tokens) for tokens in (13, 3)] == [Facts(**SIZES), None]


def test_the_memory_is_enough_beside_a_folder_without_the_files():
    assert measure(objects(), objects(end=99)) == Facts(**SIZES, disk_bytes=DISK_BYTES)


@pytest.mark.parametrize(("end", "of_attention"), [(14, 12), (2, 2)])
def test_at_a_tail_attention_is_measured_by_a_whole_block_if_there_is_one(end, of_attention):
    stored = dict([*list(objects(of_attention).items())[:2], *list(objects(end).items())[2:]])
    assert measure(stored, ends=(end,)) == Facts(**SIZES)


def test_a_state_of_chunked_attention_counts_as_half_a_chunk_and_one_block():
    plan = replace(PLAN, groups=(plans.full(), replace(plans.sliding(), window=None, chunk=32)))
    assert measure(objects(), plan=plan).cache_per_state == 4 + 1

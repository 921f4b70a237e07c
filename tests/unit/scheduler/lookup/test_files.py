"""Lookups beside a real folder, which may be distant, and a store that may be away."""

import os
import time

import pytest

from kvledger.mooncake.codes import Code
from kvledger.observe.meter import Meter
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.scheduler.lookup.service import LookupService
from kvledger.tiers.disk.tier import DiskTier, Stored
from tests.support.limits import HANG_S
from tests.support.lookups import KEYS, Store
from tests.support.watched import for_lookups

SHARDS = 4
NAMES = [bytes([100, block]) * 16 for block in range(200)]


def key(block, shard):
    return KEYS.object_key(shard=shard, name=NAMES[block], epoch="")


@pytest.fixture
def folder(tmp_path):
    (made := DiskTier(tmp_path)).open()
    made.write_all([Stored(key(b, s), memoryview(b""), 0) for b in range(len(NAMES)) for s in range(SHARDS)])
    return DiskTier(tmp_path)


@pytest.fixture
def store():
    made = Store()
    made.answers = {(name, shard): 0 for name in NAMES for shard in range(SHARDS)}
    return made


@pytest.fixture
def service(store, folder):
    health = Health(Faults("lookups"), failures=3, pause_s=60.0)
    tiers = [for_lookups(folder, health.faults, 4.0)]
    made = LookupService(
        client=store,
        keys=KEYS,
        shards=SHARDS,
        chunk_blocks=256,
        timeout_s=4.0,
        health=health,
        tiers=tiers,
        meter=Meter(),
    )
    yield made
    store.gate.open()
    made.close(HANG_S)


def found(service):
    return service.result(service.ask(NAMES, ""), HANG_S)


def delay(monkeypatch, seconds):
    """Returns the list of the files that were asked for."""
    asked, access, stat = [], os.access, os.stat
    monkeypatch.setattr(os, "stat", lambda *arguments, **named: (time.sleep(0.001), stat(*arguments, **named))[1])
    monkeypatch.setattr(
        os, "access", lambda path, mode: (asked.append(path), time.sleep(seconds), access(path, mode))[2]
    )
    return asked


@pytest.mark.parametrize("shard", range(SHARDS))
@pytest.mark.parametrize("block", [0, 77, 199])
def test_a_near_folder_is_asked_for_every_file(service, folder, block, shard):
    folder.remove(key(block, shard))
    assert found(service) == block


def test_a_distant_folder_is_asked_for_one_file_of_each_block_and_all_of_the_last(service, monkeypatch):
    asked = delay(monkeypatch, 0.005)
    assert found(service) == len(NAMES)
    assert len(asked) == len(NAMES) + SHARDS - 1


@pytest.mark.parametrize("shard", range(SHARDS))
@pytest.mark.parametrize("first", [0, 101, 199])
def test_in_a_distant_folder_the_hit_ends_where_one_rank_has_stopped_writing(
    service, folder, monkeypatch, first, shard
):
    for block in range(first, len(NAMES)):
        folder.remove(key(block, shard))
    delay(monkeypatch, 0.0)
    assert found(service) == first


def test_a_folder_that_is_slow_for_each_file_is_told_from_a_silent_one(service, monkeypatch, caplog):
    delay(monkeypatch, 0.3)
    assert found(service) == 0
    assert "has answered for only" in caplog.text


def test_the_folder_answers_while_the_master_is_dead(service, store):
    store.answers = dict.fromkeys(store.answers, int(Code.RPC_FAIL))
    assert [found(service) for _ in range(5)] == [len(NAMES)] * 5
    assert (len(store.asked), service.snapshot()["breakers"]) == (3, {"lookup breaker opened": 1})


def test_a_frozen_master_delays_one_lookup_and_costs_no_hit(service, store):
    store.gate.close()
    assert [found(service) for _ in range(3)] == [len(NAMES)] * 3
    assert (service.counters.calls, service.snapshot()["faults"]) == (1, {"lookup call silent": 1})

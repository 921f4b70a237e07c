"""Which objects a lookup leases on a real master. From Mooncake 0.3.14 on, these are only the objects of the hit."""

import ctypes
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import pytest

from kvledger.identity.names import group_names, piece_names
from kvledger.keys import Heads, KeySpace
from kvledger.mooncake.codes import Code
from kvledger.mooncake.host.installed import import_store
from kvledger.mooncake.join import join_for_engine, store_health
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe.meter import Meter
from kvledger.runtime.clock import real_time
from kvledger.scheduler.lookup.questions import Lookup, MakeLookup, WholeLookup
from kvledger.scheduler.lookup.rechecks import Rechecks
from kvledger.scheduler.lookup.service import LookupService
from kvledger.settings.loading import load_settings
from tests.support.ledgers import make_ledger
from tests.support.limits import HANG_S
from tests.support.lookups import HASHES
from tests.support.plans import full, make_plan, sliding

pytestmark = pytest.mark.mooncake_interface

PROBES = hasattr(import_store().MooncakeDistributedStore, "batch_probe_key")


class World:
    """A lookup service for two shards on the local store."""

    def __init__(self, store, keys: KeySpace) -> None:
        settings = store.storage(load_settings({}, {})).client()
        self.keys, self.stored = keys, list[str]()
        health = store_health(settings.written, "lookups")
        self.client = join_for_engine(
            MooncakeClient.connect,
            settings,
            segment_bytes=0,
            buffer_bytes=0,
            name="test",
            health=health,
            local_store_runs=store.alive,
        )
        self.service = LookupService(
            client=self.client, keys=keys, shards=2, chunk_blocks=8, timeout_s=HANG_S, health=health, meter=Meter()
        )

    def put(self, names: Sequence[bytes], *, of: int = 0, old: bool = False) -> set[str]:
        keys = [key for s in range(of or 2) for key in self.keys.object_keys(shard=s, names=names, epoch="", of=of)]
        keys, content = [f"kvl1{key[4:]}" for key in keys] if old else keys, ctypes.create_string_buffer(64)
        assert set(self.client.put(keys, [[ctypes.addressof(content)]] * len(keys), [[64]] * len(keys))) == {0}
        self.stored += keys
        return set(keys)

    def find(self, names: Sequence[bytes], make: MakeLookup = Lookup) -> int | None:
        return self.service.result(self.service.ask(names, "", make), HANG_S)

    def leased(self) -> set[str]:
        """The objects that a removal without force leaves."""
        self.find([])  # the thread answers this lookup after it has leased earlier hits
        return {key for key in self.stored if self.client.remove_by_prefix(key) == 0}


@pytest.fixture
def make_world(store, keys, request):
    def make(**changed) -> World:
        world = World(store, replace(keys, **changed))
        request.addfinalizer(partial(world.service.close, HANG_S))
        return world

    return make


@pytest.mark.parametrize("gap", [0, 2])
def test_objects_behind_a_gap_get_no_lease_and_a_miss_costs_one_call(make_world, gap):
    world = make_world()
    hit, behind = world.put(HASHES[:gap]) if gap else set(), world.put(HASHES[gap + 1 :])
    assert world.find(HASHES) == gap
    assert world.leased() == (hit if PROBES else hit | behind)
    assert (world.service.counters.calls, world.service.counters.lease_calls) == (1, 1 if PROBES and hit else 0)


def test_a_miss_asks_for_the_other_forms_in_the_same_call(make_world):
    world = make_world(heads=Heads(4, 2), reads_old=True)
    assert (world.find(HASHES), world.service.counters.calls) == (0, 1)


def test_a_long_hit_is_leased_under_the_keys_of_its_writers(make_world):
    world, names = make_world(heads=Heads(4, 2), reads_old=True), [bytes([i]) * 4 for i in range(20)]
    hit = world.put(names[:10]) | world.put(names[10:15], of=4) | world.put(names[15:], old=True)
    world.put(names[:2], of=4)
    sign = world.keys.object_keys(shard=3, names=names[:1], of=4)
    assert world.find(names) == len(names)
    assert world.leased() == (hit if PROBES else hit.union(sign))


def test_a_hit_that_a_window_shortens_leases_only_what_it_loads(make_world):
    world, plan = make_world(group=None), make_plan(full(), sliding(window=3))
    names = list(group_names(plan, HASHES))
    whole, window = names[::2], names[1::2]
    hit, behind = world.put([*whole[:3], window[2]]), world.put(whole[3:])
    world.put(window[:2])  # the scan for the hit's end stops before these older windows
    assert (
        world.find(
            names,
            partial(WholeLookup, plan=plan, first=0, most=plan.end(len(names)), name_of=piece_names(plan, HASHES)),
        )
        == 6
    )
    assert world.leased() == (hit if PROBES else hit | behind)


def test_a_recheck_leases_all_that_it_finds_in_one_call(make_world):
    world, ledger = make_world(), make_ledger()
    ledger._selection.known.add(HASHES)
    stored = world.put(HASHES[1:])
    rechecks = Rechecks(world.service, ledger, real_time, partial(world.service.result, wait_s=HANG_S), make_plan())
    rechecks.ask(HASHES, len(HASHES))
    assert rechecks.gone("")
    assert (world.leased(), world.service.counters.calls) == (stored, 1)


@pytest.mark.skipif(not PROBES, reason="needs Mooncake 0.3.14")
def test_a_short_outage_does_not_end_probing(make_world, monkeypatch):
    def fail_once(_, keys):
        monkeypatch.undo()
        return [int(Code.RPC_FAIL)] * len(keys)

    client = make_world().client
    monkeypatch.setattr(import_store().MooncakeDistributedStore, "batch_probe_key", fail_once)
    assert (client.probe(["missing"]), client.can_probe()) == ([0], True)

"""Generated lookups of several requests in one call. Each block draws where it lies (store, format, shards) and how asking fails.

The keys and the rule for a hit are written out here, so that the test does not take them from the code.
"""

import contextlib
from collections import Counter
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from vllm import SamplingParams
from vllm.v1.request import Request

from harness.memory_store import MemoryStore
from kvledger.cache.groups import Group
from kvledger.identity.names import group_names
from kvledger.keys import Heads, KeySpace
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Kind, Result, Settled
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.hits import Hits
from kvledger.scheduler.lookup.request_lookups import RequestLookups
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.retention.leases import Leases
from kvledger.settings.loading import load_settings
from tests.support.clock import FakeClock
from tests.support.contexts import make_context
from tests.support.ledgers import make_job, make_ledger
from tests.support.limits import HANG_S
from tests.support.lookups import Store
from tests.support.old_store import JoinedStore
from tests.support.plans import full, make_plan, sliding
from tests.support.watched import for_lookups

ROUNDS, BLOCK = 5, 4
PLANS = {
    "attention": make_plan(),
    "window": make_plan(full(), sliding(window=7)),
    "chunks": make_plan(full(), Group(index=1, block_size=4, layer_names=("chunked",), chunk=8)),
}
BEST_FIRST = [(number, of) for number in (2, 1) for of in (2, 1, 4)]
"""What an engine with two shards reads."""


class Copy(NamedTuple):
    """One writer's objects of a block. `places` says for each shard which stores have it."""

    format: int
    of: int
    places: list[str]


class Block(NamedTuple):
    copies: list[Copy]
    fault: tuple[str, Any] | None
    """A store, and the code or exception that each question for this block gets there."""
    on_disk: bool
    arrives: bool


PLACES = st.sampled_from(["new"] * 6 + ["old"] * 3 + ["new old", "nowhere"])
COPIES = st.builds(
    Copy, st.sampled_from([2, 2, 2, 1, 1, 0]), st.sampled_from([2, 2, 1, 4]), st.lists(PLACES, min_size=4, max_size=4)
)
FAULTS = [(place, what) for place in ("new", "old") for what in (Code.RPC_FAIL, Code.INVALID_PARAMS, OSError())]


def prompts(plan, faults):
    copies = st.lists(COPIES, min_size=1, max_size=3)
    block = st.builds(Block, copies, faults, st.booleans(), st.sampled_from([True, True, True, False]))
    blocks = ROUNDS * len(plan.groups)
    return st.lists(st.lists(block, min_size=blocks, max_size=blocks), min_size=2, max_size=3)


def keys_of(name: bytes, number: int, of: int, epoch: str = "e") -> list[str]:
    group = name[2] if len(name) > 2 else 0
    return [f"kvl{number}@n.{epoch}@r{shard}of{of}@g{group}@{name[:2].hex()}" for shard in range(of)]


class Master(MemoryStore):
    """Has what Mooncake 0.3.14 adds to the questions of a lookup: probes without a lease, and objects on a disk."""

    def __init__(self) -> None:
        super().__init__()
        self.disk: set[str] = set()
        self.leased: set[str] = set()

    def probe(self, keys):
        return super().exists(keys)

    def exists(self, keys):
        self.leased |= self.objects.keys() & keys
        return super().exists(keys)

    def on_disk(self, keys):
        return [int(key in self.disk) for key in keys]

    def can_probe(self):
        return True


@dataclass
class World:
    """An engine with two shards during an upgrade of the store."""

    plan: Any
    drawn: list[list[Block]]
    chunk_blocks: int

    def __post_init__(self) -> None:
        self.stores = {"new": Master(), "old": Master()}
        self.clients = {place: Store(store, label=lambda _, key: key) for place, store in self.stores.items()}
        self.requests = [make_request(number) for number in range(len(self.drawn))]
        self.names = [list(group_names(self.plan, request.block_hashes)) for request in self.requests]
        self.blocks = {
            name: block
            for names, blocks in zip(self.names, self.drawn, strict=True)
            for name, block in zip(names, blocks, strict=True)
        }
        for name, block in self.blocks.items():
            self._put(name, block)
        group = 0 if len(self.plan.groups) == 1 else None
        self.keys = KeySpace(namespace="n", group=group, heads=Heads(4, 2), reads_old=True)

    def _put(self, name: bytes, block: Block) -> None:
        for store in self.stores.values():
            store.objects.update(dict.fromkeys(keys_of(name, 2, 2, epoch="before"), b""))
        for copy in block.copies:
            for key, places in zip(keys_of(name, copy.format, copy.of), copy.places, strict=False):
                for place in set(places.split()) & self.stores.keys():
                    self.stores[place].objects[key] = b""
            if block.on_disk:
                self.stores["new"].disk.add(key)
        if block.fault is not None:
            place, answer = block.fault
            self.clients[place].answers |= {key: answer for form in BEST_FIRST for key in keys_of(name, *form)}

    def whole(self, name: bytes, places=("new", "old")) -> list[tuple[int, int]]:
        """The forms in which these stores together have every shard."""
        there = set().union(*(self.stores[place].objects for place in places))
        return [form for form in BEST_FIRST if there.issuperset(keys_of(name, *form))]

    def needed(self, number: int, rounds: int) -> list[bytes]:
        """What the layers look at behind a hit of so many blocks."""
        groups = self.plan.groups
        places = [(at, group) for at in range(rounds) for group in groups]
        return [
            self.names[number][at * len(groups) + g.index] for at, g in places if at >= g.first_seen(rounds * BLOCK)
        ]

    def longest(self, number: int, places=("new", "old")) -> int:
        return max(n for n in range(ROUNDS + 1) if all(self.whole(name, places) for name in self.needed(number, n)))

    @contextlib.contextmanager
    def engine(self):
        """All requests have arrived while the lookups' thread was busy."""
        self.meter, self.forgotten, ledger, new = Meter(), [], make_ledger(), self.clients["new"]
        self.meter.on = True
        ledger.reset("e")
        old = for_lookups(JoinedStore(self.clients["old"]), Faults("lookups"), HANG_S)
        self.service = LookupService(
            client=new,
            tiers=[old],
            keys=self.keys,
            shards=2,
            chunk_blocks=self.chunk_blocks,
            timeout_s=HANG_S,
            health=Health(Faults("lookups"), failures=100),
            meter=self.meter,
            has_disks=True,
        )
        given = {"master_server_address": "127.0.0.1:1 to 127.0.0.1:2", "lookup_async": False}
        shared: Any = {"settings": load_settings(given, {}), "plan": self.plan, "ledger": ledger, "clock": FakeClock()}
        context = make_context(**shared, meter=self.meter, keys=self.keys)
        hits = Hits(context, RequestLookups(context, self.service), lambda *told: self.forgotten.append(told), 0)
        new.gate.close()
        self.service.ask([b"zz\0"], "e")
        assert new.gate.reached.wait(HANG_S)
        self.states = {request: HitState(request) for request in self.requests}
        for state in self.states.values():
            hits.arrived(state)
        hits.new_step()
        new.gate.open()
        try:
            yield hits
        finally:
            self.service.close(HANG_S)
            old.close(0.0)


def make_request(number: int) -> Request:
    hashes = [bytes([number, block]) for block in range(ROUNDS)]
    tokens, params = [7] * (ROUNDS * BLOCK + 1), SamplingParams(max_tokens=1)
    return Request(str(number), tokens, params, None, block_hasher=lambda r: hashes[len(r.block_hashes) :])


def admit(world: World, hits: Hits, number: int):
    """The length of the request's hit in blocks, and its load. Whatever fails, a load names only whole blocks."""
    request = world.requests[number]
    tokens = hits.match(world.states[request], 0, 0).tokens
    assert tokens is not None
    needed = world.needed(number, tokens // BLOCK)
    table, groups = [int(name in needed) for name in world.names[number]], len(hits._plan.groups)
    load = hits.accept(world.states[request], tokens, lambda _: [table[group::groups] for group in range(groups)])
    if load is None:
        return 0, None, {}
    forms = [(number, of or 2) for number, of in load.forms or [(2, 0)] * len(needed)]
    found = dict(zip(load.names, forms, strict=True))
    assert list(found) == needed
    assert all(form in world.whole(name) for name, form in found.items())
    return tokens // BLOCK, load, found


def check_stored_again(world: World, hits: Hits, load, found, unanswered=frozenset()) -> None:
    """The old store serves the `unanswered` blocks, although the new store may have them."""
    bad = tuple(p for p, name in enumerate(load.names) if not world.blocks[name].arrives)
    job = make_job(
        int(load.request.request_id) + 1, Kind.LOAD, block_ids=load.blocks, hashes=load.names, forms=load.forms
    )
    world.forgotten.clear()
    world.meter.take({})
    hits.emitted(load, job)
    hits.loaded(Settled(job=job, request_id="other", result=Result(2 * bool(bad)), bad=bad, current=False))
    arrived = {name for name in found if world.blocks[name].arrives}
    format_1 = {name for name in arrived if found[name][0] == 1}
    old = {name for name in arrived if name in unanswered or found[name] not in world.whole(name, ["new"])}
    assert {name for names, _, _ in world.forgotten for name in names} == found.keys() - arrived | format_1 | old
    assert {name for _, _, gone in world.forgotten for name in gone} == found.keys() - arrived
    counted = Counter(world.meter.take({}))
    series = metrics.FORMAT_1_BLOCKS.series(), *map(metrics.UPGRADE_BLOCKS.series, ("old", "new"))
    assert [counted[one] for one in series] == [len(format_1), len(old), len(arrived - old)]


def generated(faults):
    def decorate(test):
        @pytest.mark.parametrize("family", PLANS)
        @settings(max_examples=40, database=None)
        @given(st.data(), st.sampled_from([1, 3, 64]))
        def run(family, data, chunk_blocks):
            test(World(PLANS[family], data.draw(prompts(PLANS[family], faults)), chunk_blocks))

        return run

    return decorate


@generated(st.none())
def test_the_longest_hit_is_found_leased_and_stored_again_where_it_lies(world):
    wanted = set()
    with world.engine() as hits:
        for number in range(len(world.requests)):
            world.forgotten.clear()
            rounds, load, found = admit(world, hits, number)
            assert rounds == world.longest(number)
            assert not any(world.whole(name) for _, _, gone in world.forgotten for name in gone)
            # A tier is asked only up to its first gap. Behind that gap, another form may be found first.
            first = list(found)[:1] if len(world.plan.groups) == 1 else []
            assert all(found[name] == (2, 2) for name in first if (2, 2) in world.whole(name))
            assert all(form == (2, 2) for name, form in found.items() if (2, 2) in world.whole(name, ["new"]))
            in_new = [name for name, form in found.items() if form in world.whole(name, ["new"])]
            wanted.update(key for name in in_new for key in keys_of(name, *found[name]))
            if load is not None:
                assert load.on_disk == load.tokens * sum(world.blocks[name].on_disk for name in in_new) // len(found)
                check_stored_again(world, hits, load, found)
    assert world.stores["new"].leased == wanted


@generated(st.sampled_from([None] * 60 + FAULTS))
def test_a_fault_costs_only_the_hits_that_it_touches(world):
    faults = [[block.fault for block in blocks if block.fault] for blocks in world.drawn]
    new_raises = any(place == "new" and isinstance(what, Exception) for mine in faults for place, what in mine)
    with world.engine() as hits:
        for number, mine in enumerate(faults):
            world.forgotten.clear()
            rounds, load, found = admit(world, hits, number)
            if not new_raises and all(place == "old" for place, _ in mine):
                assert rounds >= world.longest(number, ["new"])
            missing = [name for _, _, gone in world.forgotten for name in gone]
            assert not any((2, 2) in world.whole(name, ["new"]) for name in missing), "a failure is not a miss"
            if load is not None:
                unanswered = {name for name in found if (fault := world.blocks[name].fault) and fault[0] == "new"}
                if new_raises:  # this fails a whole call, whatever other blocks it asks for
                    unanswered |= {load.names[position] for position in load.tiers}
                check_stored_again(world, hits, load, found, unanswered)
    if all(place == "old" for mine in faults for place, _ in mine):
        assert world.service.counters.failed == 0


@generated(st.none())
def test_kept_blocks_are_leased_in_the_form_that_they_have(world):
    leases = Leases(world.clients["new"].exists, world.keys, 2, "e")
    leases.search(world.blocks)
    assert leases.found == {name for name in world.blocks if world.whole(name, ["new"])}
    kept = {name for name in leases.found if world.blocks[name].arrives}
    world.stores["new"].leased.clear()
    leases.renew(kept)
    wanted = {key for name in kept for key in keys_of(name, *world.whole(name, ["new"])[0])}
    assert (leases.found, world.stores["new"].leased) == (kept, wanted)

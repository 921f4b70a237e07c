"""How many calls and keys a lookup sends to the master, if the engine also reads other forms."""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest

from harness.memory_store import MemoryStore
from kvledger.keys import ENCRYPTED, Heads, KeySpace, mark
from kvledger.labels import Label, customer_of
from kvledger.scheduler.lookup.questions import Lookup
from kvledger.secret import Secret
from kvledger.tiers.disk.tier import DiskTier
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.unit.scheduler.lookup.services import make_service

SHARDS = 2
NAMES = [bytes([number]) * 32 + mark(0) for number in range(20)]
SIZES = KeySpace(namespace="n", heads=Heads(4, SHARDS))
SPACES = {
    "sizes": SIZES,
    "sizes, formats and groups": replace(SIZES, reads_old=True, group=None),
    "secrets": KeySpace(namespace="n", format=ENCRYPTED, secrets=(Secret(b"n" * 32), Secret(b"o" * 32))),
}


class Master(MemoryStore):
    def __init__(self, keys=(), *, probes=True):
        super().__init__()
        self.keys, self.probes = set(keys), probes
        self.leased = set()

    def can_probe(self):
        return self.probes

    def probe(self, keys):
        return [int(key in self.keys) for key in keys] if self.probes else self.exists(keys)

    def exists(self, keys):
        self.leased |= self.keys.intersection(keys)
        return [int(key in self.keys) for key in keys]


def stored(space, form_number, names=NAMES):
    form, shards = list(space.forms(SHARDS).items())[form_number]
    return {key for shard in shards for key in form.keys(space, names, shard=shard, epoch="")}


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start(master, space, tiers=()):
            service = make_service(master, FakeClock(), tiers, keys=space, shards=SHARDS)
            stack.callback(service.close, HANG_S)
            return service

        yield start


def find(service, names=NAMES, make=Lookup):
    found = service.result(service.ask(names, "", make), HANG_S)
    service.result(service.ask([], ""), HANG_S)  # the thread answers this after it has leased the hit
    return found


@pytest.mark.parametrize("has_tier", [False, True], ids=["memory", "with a tier"])
@pytest.mark.parametrize("space", SPACES.values(), ids=SPACES)
def test_a_miss_costs_one_call(start, space, has_tier, tmp_path):
    service = start(Master(), space, [DiskTier(tmp_path)] * has_tier)
    assert (find(service), service.counters.calls) == (0, 1)


@pytest.mark.parametrize("space", SPACES.values(), ids=SPACES)
def test_a_hit_costs_one_more_key_for_each_other_form_and_leases_no_copy(start, space):
    master = Master(stored(space, 0) | stored(space, -1))
    service = start(master, space)
    assert find(service) == len(NAMES)
    assert service.counters.keys == SHARDS * len(NAMES) + len(space.forms(SHARDS)) - 1
    assert master.leased == stored(space, 0)


@pytest.mark.parametrize("space", SPACES.values(), ids=SPACES)
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_customers_request_needs_no_further_call_for_the_keys_without_a_label(start, space, is_stored):
    names = [name[:-1] + Label(customer_of("salt")).suffix + name[-1:] for name in NAMES[:4]]
    service = start(Master(stored(space, 0, names) if is_stored else ()), space)
    assert (find(service, names), service.counters.calls) == (len(names) * is_stored, 1)


@pytest.mark.parametrize("space", SPACES.values(), ids=SPACES)
def test_a_hit_in_another_form_costs_one_more_call(start, space):
    service = start(Master(stored(space, -1)), space)
    assert (find(service, NAMES[:4]), service.counters.calls) == (4, 2)


@pytest.mark.parametrize(("probes", "keeps"), [(False, False), (True, True)], ids=["Mooncake 0.3.13", "a recheck"])
def test_a_question_that_leases_spares_the_copies(start, probes, keeps):
    master = Master(stored(SIZES, 0) | stored(SIZES, -1), probes=probes)
    service = start(master, SIZES)
    if not keeps:
        find(service)  # shows that the store has copies
        master.leased.clear()
    assert find(service, make=partial(Lookup, keeps=keeps)) == len(NAMES)
    assert master.leased == stored(SIZES, 0)

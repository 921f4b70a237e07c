"""Hits: what the store adds to what core has itself."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from kvledger.cache.groups import GroupPlan
from kvledger.config import Settings
from kvledger.identity.adapters import Adapters
from kvledger.identity.names import BlockNames, group_names
from kvledger.lookup.hits import Hits
from kvledger.lookup.request_lookups import RequestLookups
from kvledger.observe.faults import Faults
from kvledger.observe.meter import Meter
from kvledger.request_options import Options
from tests.support.ledgers import make_ledger
from tests.support.lookups import BOUND_S, HASHES, Store
from tests.support.plans import full, make_plan, sliding
from tests.unit.lookup.services import make_service

BLOCK = 4


@contextmanager
def make_hits(plan: GroupPlan, store: Store, forget: Callable[..., None] = lambda *_: None) -> Iterator[Hits]:
    settings, ledger = Settings(lookup_wait_s=BOUND_S), make_ledger()
    service = make_service(store, time.monotonic)
    shared: dict[str, Any] = {"settings": settings, "plan": plan, "ledger": ledger, "clock": time.monotonic}
    names, options = BlockNames(plan, Adapters()), Options(Faults("test"))
    lookups = RequestLookups(**shared, names=names, options=options, lookups=service, is_cached=lambda _: False)
    yield Hits(**shared, lookups=lookups, meter=Meter(time.monotonic), forget=forget)
    service.close(BOUND_S)


def make_request() -> Request:
    tokens = list(range(len(HASHES) * BLOCK))
    return Request("r", tokens, SamplingParams(max_tokens=1), None, block_hasher=lambda _: HASHES)


@pytest.mark.parametrize(("local", "added"), [(0, 20), (8, 12), (20, 0), (7, 0), (9, 0)])
def test_a_hit_follows_upon_whole_blocks_of_core(local, added):
    """Core's own ends within a block where it caches recurrent state there; to count on from the block's begin would be a
    token too many."""
    with make_hits(make_plan(), Store()) as hits:
        assert hits.match(make_request(), local, 0) == (added, added > 0)


def test_only_the_block_that_the_store_lacks_is_told_to_be_gone():
    """The hit ends before it, at a block of the other group that the store may have."""
    plan, store, told = make_plan(full(), sliding()), Store(), []
    names = group_names(plan, HASHES)
    store.answers[names[9], 0] = 0
    with make_hits(plan, store, lambda hashes, _, gone: told.append((hashes[0], gone))) as hits:
        assert hits.match(make_request(), 0, 0) == (16, True)
    assert told == [(names[8], [names[9]])]

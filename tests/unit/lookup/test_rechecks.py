"""Does the store still have what this engine believes stored? Asked once a minute for each prompt."""

from typing import cast

import pytest

from kvledger.lookup.rechecks import EVERY_S, Rechecks
from kvledger.lookup.service import LookupService
from kvledger.mooncake.client import StoreClient
from kvledger.protocol import Breaker
from tests.support.ledgers import make_ledger
from tests.support.lookups import BOUND_S, HASHES, KEYS, Store


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def asked():
    """A store, a clock, and the rechecks of an engine that has stored the first four of six blocks."""
    store, clock, ledger = Store(), Clock(), make_ledger()
    ledger._selection.known.add(HASHES[:4])
    service = LookupService(
        client=cast(StoreClient, store),
        keys=KEYS,
        shards=1,
        chunk_blocks=8,
        timeout_s=BOUND_S,
        breaker=Breaker(threshold=2, initial_s=1, max_s=1),
        clock=clock,
    )
    yield store, clock, Rechecks(service, ledger, clock, lambda lookup: service.result(lookup, BOUND_S))
    service.close(BOUND_S)


def test_only_what_is_believed_stored_is_asked_for_once_a_minute(asked):
    store, clock, rechecks = asked
    assert rechecks.gone(HASHES) is None
    assert rechecks.gone(HASHES) is None
    assert store.chunks() == [HASHES[:4]]

    clock.now += EVERY_S

    assert rechecks.gone(HASHES) is None
    assert len(store.chunks()) == 2


def test_the_first_block_that_is_gone_is_named(asked):
    store, _, rechecks = asked
    store.answers[HASHES[2], 0] = 0

    gone = rechecks.gone(HASHES)

    assert gone is not None
    assert gone.missed == HASHES[2] == gone.hashes[gone.found]


def test_nothing_is_asked_for_prompts_that_this_engine_has_not_stored(asked):
    store, _, rechecks = asked
    assert rechecks.gone(HASHES[4:]) is None
    assert rechecks.gone([]) is None
    assert store.chunks() == []

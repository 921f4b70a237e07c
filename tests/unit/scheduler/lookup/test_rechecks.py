"""Does the store still have what this engine believes stored? Asked once a minute for each prompt."""

from types import SimpleNamespace

import pytest

from kvledger.scheduler.lookup.rechecks import EVERY_S, Rechecks
from tests.support.ledgers import make_ledger
from tests.support.lookups import BOUND_S, HASHES, Store
from tests.unit.scheduler.lookup.services import make_service


@pytest.fixture
def asked():
    """A store, a clock, and the rechecks of an engine that has stored the first four of six blocks."""
    store, clock, ledger = Store(), SimpleNamespace(now=1000.0), make_ledger()
    ledger._selection.known.add(HASHES[:4])
    service = make_service(store, lambda: clock.now)
    yield store, clock, Rechecks(service, ledger, lambda: clock.now, lambda lookup: service.result(lookup, BOUND_S))
    service.close(BOUND_S)


def recheck(rechecks, names):
    rechecks.ask(names, 5)
    return rechecks.gone("")


def test_only_what_is_believed_stored_is_asked_for_once_a_minute(asked):
    store, clock, rechecks = asked
    assert [recheck(rechecks, names) for names in (HASHES, HASHES, HASHES[5:], [])] == [None] * 4
    assert store.chunks() == [HASHES[:4]]
    clock.now += EVERY_S
    assert (recheck(rechecks, HASHES), len(store.chunks())) == (None, 2)


def test_the_first_block_that_is_gone_is_named_with_the_rest_of_its_prompt(asked):
    store, clock, rechecks = asked
    store.answers[HASHES[2], 0] = 0
    assert recheck(rechecks, HASHES) == (HASHES[2:], clock.now)

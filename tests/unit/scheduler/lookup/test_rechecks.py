"""Does the store still have what this engine believes stored? It is asked again and again for each block."""

from contextlib import ExitStack
from functools import partial

import pytest

from kvledger.mooncake.codes import Code
from kvledger.protocol.selection import KNOWN_HASHES
from kvledger.runtime.times import LEASE_S
from kvledger.scheduler.lookup.questions import Lookup
from kvledger.scheduler.lookup.rechecks import EVERY_S, Rechecks
from kvledger.scheduler.lookup.service import RECHECK_KEYS
from tests.support.clock import FakeClock
from tests.support.ledgers import make_ledger
from tests.support.limits import HANG_S
from tests.support.lookups import HASHES, Store
from tests.support.plans import make_plan
from tests.support.processes import wait_until
from tests.unit.scheduler.lookup.services import make_service


@pytest.fixture
def asked():
    """A store, a clock, and the rechecks of an engine that has stored the first four of six blocks."""
    store, clock, ledger = Store(), FakeClock(1000.0), make_ledger()
    ledger._selection.known.add(HASHES[:4])
    service = make_service(store, clock)
    wait = partial(service.result, wait_s=HANG_S)
    yield store, clock, Rechecks(service, ledger, clock, wait, plan=make_plan())
    service.close(HANG_S)


def recheck(rechecks, names):
    rechecks.ask(names, 5)
    return rechecks.gone("")


def test_only_what_is_believed_stored_is_asked_for_once_a_period(asked):
    store, clock, rechecks = asked
    assert [recheck(rechecks, names) for names in (HASHES, HASHES, HASHES[5:], [])] == [None] * 4
    assert store.chunks() == [HASHES[:4]]
    clock.now += EVERY_S
    assert (recheck(rechecks, HASHES), len(store.chunks())) == (None, 2)


def test_the_first_block_that_is_gone_is_named_with_the_rest_of_its_prompt(asked):
    store, clock, rechecks = asked
    store.answers[HASHES[2], 0] = 0
    assert recheck(rechecks, HASHES) == (HASHES[2:], clock.now)


@pytest.mark.parametrize(("seconds", "saved", "first"), [(LEASE_S - 1, 4, 2), (LEASE_S, 0, 0), (0, 5, 0)])
def test_a_turn_asks_for_all_its_blocks_only_after_a_lease_or_half_a_cache_of_saves(asked, seconds, saved, first):
    store, clock, rechecks = asked
    rechecks.ask(HASHES, 2)
    clock.now += seconds
    rechecks.saved(saved)
    rechecks.ask(HASHES, 4)
    assert store.chunks() == [HASHES[:2], HASHES[first:4]]


@pytest.mark.parametrize(("answer", "epoch", "renewed"), [(1, "", 4), (Code.RPC_FAIL, "", 2), (1, "next", 0)])
def test_a_belief_is_rechecked_before_it_expires_and_only_an_answer_renews_it(asked, answer, epoch, renewed):
    """The clock stands still, and nothing is saved: loads age the beliefs, too."""
    store, _, rechecks = asked
    known = rechecks._ledger._selection.known
    store.answers[HASHES[2], 0] = answer
    for _ in range(2):
        rechecks.ask(HASHES, 4)
        assert rechecks.gone(epoch) is None
        known.add(number.to_bytes(8) for number in range(KNOWN_HASHES // 2))
    assert known.among(HASHES) == set(HASHES[:renewed])


def test_a_lookup_passes_a_recheck_after_one_short_call():
    store, names = Store(), [number.to_bytes(8) for number in range(1000)]
    with ExitStack() as stack:
        service = make_service(store, FakeClock(), shards=8, chunk_blocks=256)
        stack.callback(service.close, HANG_S)
        store.gate.close()
        long = service.ask(names, "", partial(Lookup, keeps=True))
        wait_until(lambda: service.counters.calls)
        service.ask(HASHES, "")
        store.gate.open()
        assert service.result(long, HANG_S) == len(names)
    assert store.chunks()[:2] == [names[: RECHECK_KEYS // 8], HASHES]


def test_a_miss_is_not_hidden_behind_a_recheck_of_an_old_epoch_a_hit_or_another_miss(asked):
    store, clock, rechecks = asked
    store.answers = {(HASHES[block], 0): 0 for block in (0, 2, 3)}
    rechecks.ask(HASHES[:1], 1)
    rechecks._ledger.reset("next", refused=False)
    rechecks._ledger._selection.known.add(HASHES[:4])
    for name in HASHES[1:4]:
        rechecks.ask([name], 1)
    assert [rechecks.gone("next") for _ in range(3)] == [([HASHES[2]], clock.now), ([HASHES[3]], clock.now), None]


def test_each_piece_of_a_tail_is_rechecked_if_it_is_believed_stored(asked):
    store, clock, rechecks = asked
    store.answers[HASHES[1], 0] = 0
    rechecks.ask_tail([HASHES[5], *HASHES[:2]])
    assert (store.chunks(), rechecks.gone("")) == ([HASHES[:2]], ([HASHES[1]], clock.now))

"""The calls and fields that only programs for 0.1 use: the ledger answers them, and stays on the safe side."""

import pytest

from kvledger.errors import ProtocolError
from kvledger.protocol import Kind, Load, Result
from tests.support.ledgers import BLOCKS, HASHES, bad, done, make_job, make_ledger, settle, store


@pytest.mark.parametrize(
    ("forms", "shards", "old"),
    [
        (((2, 4), (2, 0)), (4, 0), frozenset()),
        (((1, 0), (2, 0)), (), frozenset({0})),
        (((2, 2), (1, 4)), (2, 4), frozenset({1})),
    ],
)
def test_forms_and_their_older_fields_follow_from_each_other(forms, shards, old):
    for given in ({"forms": forms}, {"shards": shards, "old": old}):
        emitted = make_ledger("a").emit_load("a", BLOCKS[:2], HASHES[:2], now=0.0, **given)
        for job in (emitted, make_job(1, Kind.LOAD, **given)):
            assert (job.forms, job.shards, job.old) == (forms, shards, old)


def step_load(ledger):
    return ledger.emit_load("a", BLOCKS[1:3], HASHES[1:3], now=0.0, sync=True)


@pytest.mark.parametrize("ok", [True, False])
def test_nothing_is_stored_while_a_load_within_a_step_is_open_or_after_it_has_failed(ok):
    ledger = make_ledger("a", "b")
    job = step_load(ledger)
    assert (job.sync, job.reply_to, ledger.mute, ledger.proven(BLOCKS)) == (True, "", True, 1)
    settled = settle(ledger, done(job) if ok else bad(job, 0, Result.FAILED))
    assert (settled.tainted, ledger.mute) == (((), False) if ok else (("a", "b"), True))
    assert ledger.proven(BLOCKS) == len(BLOCKS)


@pytest.mark.parametrize("refused", [True, False])
def test_a_reset_under_such_a_load_counts_when_the_load_has_ended(refused):
    ledger = make_ledger("a")
    number = ledger.sibling_loads("a", BLOCKS[2:])
    assert ledger.proven(BLOCKS) == 2
    ledger.reset("next", refused=refused)
    assert ledger.mute
    ledger.sibling_loaded(number, ok=True)
    assert ledger.mute is refused


def test_the_good_end_of_such_a_load_does_not_end_a_mute_of_another_cause():
    ledger = make_ledger("a")
    ledger.sibling_loads()
    settle(ledger, done(step_load(ledger)))
    assert ledger.mute


@pytest.mark.parametrize(("given", "keep"), [({}, False), ({"keep": True}, True)])
def test_a_store_is_kept_only_if_the_caller_says_so(given, keep):
    emitted = make_ledger("a").emit_store("a", 2, BLOCKS, HASHES, now=0.0, **given)
    offered = make_ledger("a").offer("a", 2, 2, lambda _: (BLOCKS, HASHES), now=0.0, **given).job
    assert (emitted.keep, offered.keep) == (keep, keep)


def test_a_failed_load_within_a_step_outweighs_a_good_load_beside_it():
    ledger = make_ledger("a")
    first, second = (ledger.sibling_loads("a", blocks) for blocks in (BLOCKS[1:2], BLOCKS[2:3]))
    ledger.sibling_loaded(first, ok=False)
    assert ledger.proven(BLOCKS) == 2
    for _ in range(2):  # a repeated word changes nothing
        ledger.sibling_loaded(second, ok=True)
    assert ledger.mute


def test_the_indices_of_a_store_and_the_state_of_a_load_can_be_read():
    ledger = make_ledger("a")
    assert (ledger.indices(store(ledger, "a", 2).job_id), ledger.load_state("a")) == ((0, 1), Load.NONE)
    with pytest.raises(ProtocolError, match="request 'b' has no current generation") as raised:
        ledger.load_state("b")
    assert raised.value.action == "LoadState"

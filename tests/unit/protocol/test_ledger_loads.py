"""Loads in the ledger: who hears of them, and what their end changes."""

from kvledger.keys import Form
from kvledger.protocol import Abandoned, Decline, Kind, Load, Released, Result, Settled
from tests.support.ledgers import (
    BLOCKS,
    HASHES,
    OTHER,
    bad,
    done,
    load,
    make_ledger,
    nothing_to_store,
    released,
    settle,
    store,
)


def test_a_load_names_the_request_that_waits_for_it():
    job = load(make_ledger("r"), "r")
    assert (job.kind, job.reply_to, job.generation) == (Kind.LOAD, "r", 1)
    assert (job.block_ids, job.hashes) == (tuple(BLOCKS[:2]), tuple(HASHES[:2]))


def test_the_open_load_is_the_one_of_the_current_generation_until_it_is_settled():
    ledger = make_ledger("r", num_ranks=2)
    assert ledger.open_load("r") is None
    assert ledger.open_load("unknown") is None
    job = load(ledger, "r")
    ledger.apply_report(done(job, 0), 0.0)
    assert ledger.open_load("r") == job.job_id

    ledger.apply_report(done(job, 1), 0.0)

    assert ledger.open_load("r") is None


def test_a_new_generation_has_no_open_load_although_the_old_one_runs():
    ledger = make_ledger("r")
    load(ledger, "r")
    ledger.begin_generation("r")

    assert ledger.open_load("r") is None
    assert ledger.view().trk["r"].load is Load.NONE
    assert ledger.loads_in_flight() == 1


def test_loads_in_flight_are_loads():
    ledger = make_ledger("a", "b", "c")
    store(ledger, "a", 1)
    store(ledger, "a", 2)
    assert ledger.loads_in_flight() == 0
    job = load(ledger, "b", **OTHER)
    assert ledger.loads_in_flight() == 1
    ledger.apply_report(done(job), 0.0)
    assert ledger.loads_in_flight() == 0


def test_a_load_that_arrived_says_so_and_releases_nothing():
    ledger = make_ledger("r")
    job = load(ledger, "r")

    settled = settle(ledger, done(job))

    assert ledger.view().trk["r"].load is Load.LOADED
    assert (settled.job, settled.request_id, settled.result, settled.bad) == (job, "r", Result.DONE, ())
    assert (released(ledger), settled.current) == ([], True)


def test_after_a_failed_load_what_is_recomputed_is_stored():
    ledger = make_ledger("r")
    job = load(ledger, "r")

    settled = settle(ledger, bad(job, 0, Result.FAILED, 1))

    assert ledger.view().trk["r"].load is Load.FAILED
    assert (settled.bad, released(ledger), settled.current) == ((1,), [], True)
    assert store(ledger, "r", 2).block_ids == (11,)


def test_a_failed_load_may_be_followed_by_another():
    ledger = make_ledger("r")
    ledger.apply_report(bad(load(ledger, "r"), 0, Result.FAILED), 0.0)
    job = load(ledger, "r")
    assert ledger.view().trk["r"].load is Load.PENDING
    assert ledger.open_load("r") == job.job_id


def test_the_end_of_an_older_generations_load_changes_no_newer_tracker():
    ledger = make_ledger("r")
    old = load(ledger, "r")
    ledger.begin_generation("r")

    settled = settle(ledger, bad(old, 0, Result.FAILED))

    assert not settled.current
    assert ledger.view().trk["r"].load is Load.NONE


def test_a_request_whose_load_failed_is_offered_no_hit_until_it_is_over():
    ledger = make_ledger("r", "other")
    assert ledger.may_hit("r")
    ledger.apply_report(bad(load(ledger, "r"), 0, Result.FAILED, 1), 0.0)
    ledger.begin_generation("r")
    assert not ledger.may_hit("r")
    assert ledger.may_hit("other")
    ledger.end_request("r")
    assert ledger.may_hit("r")
    ledger.end_request("r")


def test_good_loads_failed_stores_and_loads_of_older_generations_leave_the_next_hit_alone():
    ledger = make_ledger("good", "saver", "r")
    ledger.apply_report(done(load(ledger, "good")), 0.0)
    ledger.apply_report(bad(store(ledger, "saver", 3), 0, Result.FAILED), 0.0)
    old = load(ledger, "r", **OTHER)
    ledger.begin_generation("r")
    ledger.apply_report(bad(old, 0, Result.FAILED), 0.0)
    assert ledger.view().nohit == frozenset()


def test_what_a_load_brought_is_known_to_be_stored():
    ledger = make_ledger("r", "s")
    ledger.apply_report(done(load(ledger, "r")), 0.0)

    assert store(ledger, "s", 3).block_ids == (12,)
    assert ledger.snapshot().declined[Decline.KNOWN.value] == 2


class TestALoadOfAnotherConnectorWithinAStep:
    """Core counts its blocks as computed at once, for everybody, and may keep them although they did not arrive."""

    def test_ends_all_storing_at_once_and_no_hits(self):
        ledger = make_ledger("r", "other")
        ledger.sibling_loads()
        assert ledger.mute
        assert nothing_to_store(ledger, "r", 2)
        assert not ledger.wants_store("other", 2, 0.0)
        assert ledger.may_hit("other")

    def test_counts_until_a_reset_succeeds_whatever_is_reported(self):
        ledger = make_ledger("r")
        job = store(ledger, "r", 1)
        ledger.sibling_loads()
        ledger.apply_report(done(job), 0.0)
        ledger.reset("e1", refused=True)
        ledger.begin_generation("r")
        assert nothing_to_store(ledger, "r", 2)
        ledger.reset("e2")
        ledger.begin_generation("r")
        assert store(ledger, "r", 2).block_ids == tuple(BLOCKS[:2])


def test_a_load_says_in_which_form_the_store_has_its_blocks():
    job = make_ledger("r").emit_load("r", BLOCKS[:2], HASHES[:2], now=0.0, forms=(Form(2), Form(1, 4)))
    assert job.forms == (Form(2), Form(1, 4))


class TestAbandoned:
    FIRST = Abandoned(job_id=1, ranks=(0,))

    def test_the_first_word_fails_the_hit_and_reserves_the_targets(self):
        ledger = make_ledger("r", num_ranks=2)
        job = load(ledger, "r")
        failure = Settled(job=job, request_id="r", result=Result.INDETERMINATE, bad=(0, 1), current=True)
        assert ledger.apply_abandoned(self.FIRST) == failure
        assert (ledger.view().led[1].held, ledger.view().led[1].cop) == (job.block_ids, frozenset({0}))
        assert ledger.apply_abandoned(Abandoned(job_id=1, ranks=(0, 1))) is None
        assert (ledger.reserved, ledger.loads_in_flight(), ledger.may_hit("r")) == (2, 0, False)
        assert ledger.view().trk["r"].load is Load.TAINTED
        assert not ledger.has_pending_frees(lambda _: 1, 0.0)
        assert ledger.reset("next", refused=True) == set()

    def test_the_last_report_releases_the_targets_and_spares_the_next_request(self):
        ledger = make_ledger("r", num_ranks=2)
        job = load(ledger, "r")
        ledger.begin_generation("r")
        failure = ledger.apply_abandoned(self.FIRST)
        assert failure is not None
        assert not failure.current
        ledger.apply_report(done(job, 1), 0.0)
        assert (released(ledger), ledger.has_open_jobs()) == ([], True)
        assert settle(ledger, bad(job, 0, Result.INDETERMINATE)).abandoned
        assert ledger.take_released() == [Released(job_id=1, block_ids=(11, 10))]
        assert ledger.apply_abandoned(self.FIRST) is None
        assert (ledger.reserved, ledger.may_hit("r")) == (0, True)

    def test_loads_stop_above_the_pin_budget(self):
        ledger, allowed = make_ledger("r", "s", max_pinned_blocks=2), []
        for job in (load(ledger, "r"), load(ledger, "s", blocks=[20, 21])):
            ledger.apply_abandoned(Abandoned(job_id=job.job_id, ranks=(0,)))
            allowed.append(ledger.may_reserve())
        assert allowed == [True, False]

"""Stores in the ledger: what it issues, what it leaves for later, and under which name each block left is counted."""

from typing import Any

import pytest

from kvledger.protocol import Decline, Emission, Ledger, PinTable, Result, selection
from tests.support.ledgers import (
    BLOCKS,
    HASHES,
    OTHER,
    bad,
    declined,
    done,
    load,
    make_ledger,
    nothing_to_store,
    released,
    settle,
    store,
)


class TestProgress:
    def test_of_a_request_without_a_generation_there_is_none(self):
        assert make_ledger().progress("r") == (0, ())

    def test_counts_what_was_issued_and_what_is_to_be_issued_again(self):
        ledger = make_ledger("r")
        job = store(ledger, "r", 4)
        ledger.apply_report(bad(job, 0, Result.FAILED, 3, 1), 0.0)
        assert ledger.progress("r") == (4, (1, 3))

    def test_is_through_when_nothing_is_left_of_the_first_blocks(self):
        ledger = make_ledger("r")
        assert not ledger.is_through("r", 2)
        job = store(ledger, "r", 2)
        assert [ledger.is_through("r", limit) for limit in (1, 2, 3)] == [True, True, False]
        ledger.apply_report(bad(job, 0, Result.FAILED, 1), 0.0)
        assert not ledger.is_through("r", 2)

    def test_is_not_through_while_a_load_is_pending(self):
        ledger = make_ledger("r")
        load(ledger, "r")
        assert not ledger.is_through("r", 0)

    def test_is_through_without_a_generation_or_once_it_may_never_store(self):
        ledger = make_ledger("r", "s")
        ledger.end_generation("unknown")
        assert ledger.is_through("unknown", 2)
        load(ledger, "r")
        ledger.reset("e1")
        ledger.begin_generation("s")
        assert ledger.is_through("r", 2)
        assert not ledger.is_through("s", 2)


def test_a_request_is_idle_until_its_first_retry_if_nothing_else_is_left():
    ledger = make_ledger("r", "same")
    ledger.emit_store("r", 2, BLOCKS, HASHES, now=0.0)
    ledger.emit_store("same", 1, BLOCKS, HASHES, now=0.25)
    ledger.emit_store("same", 2, BLOCKS, HASHES, now=0.5)
    due = ledger.idle_until("same", 2)
    assert due is not None
    assert [ledger.wants_store("same", 2, now) for now in (due - 0.01, due)] == [False, True]
    assert [ledger.idle_until(*case) for case in (("same", 3), ("r", 2), ("unknown", 0))] == [None] * 3


def test_an_offer_reads_the_blocks_only_if_there_is_work_and_says_what_came_of_it():
    ledger, frontiers = make_ledger("r", "same", "unnamed"), []

    def read(frontier):
        frontiers.append(frontier)
        return BLOCKS, HASHES

    first = ledger.offer("r", 2, 3, read, now=0.0)
    assert first == Emission(False, True, ledger.view().led[1].job, range(2), BLOCKS)
    assert [ledger.offer("r", 2, limit, read, now=0.0) for limit in (2, 3)] == [Emission(True), Emission(False)]
    assert ledger.offer("r", 3, 3, read, now=0.0) == Emission(True, True, ledger.view().led[2].job, range(2, 3), BLOCKS)
    assert frontiers == [0, 2]
    assert ledger.offer("same", 1, 1, read, now=0.0) == Emission(False, changed=True, table=BLOCKS)
    assert ledger.offer("same", 1, 1, read, now=2.0) == Emission(False, changed=False, table=BLOCKS)
    ledger.apply_report(done(ledger.view().led[1].job), 2.0)
    assert ledger.offer("same", 1, 1, read, now=4.0) == Emission(True, changed=True, table=BLOCKS)
    assert ledger.offer("unnamed", 1, 3, lambda _: None, now=0.0) == Emission(through=True)


class TestWantsStore:
    def test_only_of_a_generation_with_new_blocks(self):
        ledger = make_ledger("r")
        assert not ledger.wants_store("unknown", 2, 0.0)
        assert not ledger.wants_store("r", 0, 0.0)
        assert ledger.wants_store("r", 1, 0.0)
        store(ledger, "r", 2)
        assert not ledger.wants_store("r", 2, 0.0)
        assert not ledger.wants_store("r", 1, 0.0)

    def test_not_while_the_pin_budget_is_used_up(self):
        ledger = make_ledger("r", max_pinned_blocks=2)
        job = store(ledger, "r", 2)
        assert not ledger.wants_store("r", 3, 0.0)
        ledger.apply_report(done(job), 0.0)
        assert ledger.wants_store("r", 3, 0.0)


class TestDeclined:
    def test_blocks_beyond_the_budget_are_counted_once_per_ask_and_wait(self):
        ledger = make_ledger("r", max_pinned_blocks=1)
        first = store(ledger, "r", 3)
        assert nothing_to_store(ledger, "r", 3)
        assert declined(ledger) == {Decline.BUDGET.value: 2}
        ledger.apply_report(done(first), 0.0)
        assert store(ledger, "r", 3).block_ids == (11,)

    def test_the_budget_is_one_of_distinct_blocks(self):
        ledger = make_ledger("a", "b", max_pinned_blocks=2)
        store(ledger, "a", 2)
        assert store(ledger, "b", 1, blocks=[11], hashes=[b"another"]).block_ids == (11,)
        assert ledger.snapshot().pins.blocks == 2

    @pytest.mark.parametrize("size", [3, 2_000])
    def test_known_blocks_are_counted_and_passed_over(self, size):
        ledger = make_ledger("a", "b", max_pinned_blocks=size + 1)
        table: dict[str, Any] = {
            "blocks": range(1, size + 2),
            "hashes": [i.to_bytes(8, "big") for i in range(size + 1)],
        }
        ledger.apply_report(done(store(ledger, "a", size, **table)), 0.0)
        assert store(ledger, "b", size + 1, **table).block_ids == (size + 1,)
        assert declined(ledger) == {Decline.KNOWN.value: size}
        assert ledger.progress("b") == (size + 1, ())

    def test_blocks_that_went_wrong_or_that_a_lookup_missed_are_not_known(self):
        ledger = make_ledger("a", "b")
        ledger.apply_report(bad(store(ledger, "a", 4), 0, Result.FAILED, 1), 0.0)
        ledger.forget_known(HASHES[2:3])
        assert store(ledger, "b", 4, now=1.0).block_ids == (11, 12)

    def test_blocks_in_flight_are_counted_and_looked_at_again_after_the_backoff(self):
        ledger = make_ledger("a", "b")
        job = store(ledger, "a", 2)
        assert store(ledger, "b", 3, now=5.0).block_ids == (12,)
        assert declined(ledger) == {Decline.IN_FLIGHT.value: 2}
        ledger.apply_report(bad(job, 0, Result.DROPPED), 5.0)
        ledger.end_generation("a")

        assert not ledger.wants_store("b", 2, 5.9)
        assert nothing_to_store(ledger, "b", 2, now=5.9)
        assert store(ledger, "b", 2, now=6.0).block_ids == (10, 11)

    def test_asks_of_a_generation_that_waits_for_a_load(self):
        ledger = make_ledger("r")
        job = load(ledger, "r")
        for _ in range(3):
            assert nothing_to_store(ledger, "r", 4)
        assert declined(ledger) == {Decline.LOAD_PENDING.value: 3}
        ledger.apply_report(done(job), 0.0)
        assert store(ledger, "r", 4).block_ids == (12, 13)

    def test_asks_of_a_tainted_generation(self):
        ledger = make_ledger("r")
        load(ledger, "r")
        ledger.reset("e1")
        for _ in range(2):
            assert nothing_to_store(ledger, "r", 2)
        assert declined(ledger) == {Decline.TAINTED.value: 2}

    @pytest.mark.parametrize("known_blocks", [0, 1])
    def test_places_whose_block_core_has_given_back_are_counted_and_never_read(self, known_blocks):
        """The null block has other bytes: a window has slid out of what was there."""
        ledger = make_ledger("r", "s")
        if known_blocks:
            settle(ledger, done(store(ledger, "s", 1)))
        assert store(ledger, "r", 4, blocks=[10, 0, 12, 13]).block_ids == (10, 12, 13)[known_blocks:]
        assert declined(ledger) == {Decline.GONE.value: 1} | ({Decline.KNOWN.value: 1} if known_blocks else {})
        assert ledger.progress("r") == (4, ())

    def test_asks_after_a_reset_that_core_refused(self):
        ledger = make_ledger()
        ledger.reset("new", refused=True)
        ledger.begin_generation("r")
        for _ in range(2):
            assert nothing_to_store(ledger, "r", 2)
        assert declined(ledger) == {Decline.MUTE.value: 2}

    def test_blocks_out_of_attempts_are_not_issued_with_those_behind_them(self):
        ledger = make_ledger("r", max_store_attempts=1)
        ledger.apply_report(bad(store(ledger, "r", 2), 0, Result.FAILED), 0.0)
        assert store(ledger, "r", 4, now=100.0).block_ids == (12, 13)

    def test_blocks_given_up_after_the_configured_attempts(self):
        ledger = make_ledger("r", max_store_attempts=2)
        for now in (0.0, 100.0):
            ledger.apply_report(bad(store(ledger, "r", 3, now=now), 0, Result.FAILED, 0, 1), now)
        assert declined(ledger) == {Decline.ATTEMPTS.value: 2}
        assert ledger.progress("r") == (3, ())


class TestRetries:
    def test_of_a_block_beyond_what_is_storable_wait(self):
        ledger = make_ledger("r")
        ledger.apply_report(bad(store(ledger, "r", 3), 0, Result.DROPPED), 0.0)

        assert store(ledger, "r", 1, now=1.0).block_ids == (10,)
        assert ledger.progress("r") == (3, (1, 2))
        assert store(ledger, "r", 3, now=1.0).block_ids == (11, 12)

    def test_come_in_table_order_with_new_blocks(self):
        ledger = make_ledger("r")
        ledger.apply_report(bad(store(ledger, "r", 3), 0, Result.FAILED, 2, 0), 0.0)
        assert store(ledger, "r", 4, now=1.0).block_ids == (10, 12, 13)

    def test_of_an_issued_block_are_counted_from_its_last_report(self):
        ledger = make_ledger("r", max_store_attempts=3)
        for now in (0.0, 5.0):
            ledger.apply_report(bad(store(ledger, "r", 1, now=now), 0, Result.FAILED), now + 1.0)
            assert [ledger.wants_store("r", 1, now + later) for later in (1.9, 2.0, 2.5)] == [False, True, True]

    def test_of_what_was_not_tried_go_on_through_an_outage_with_a_pause_and_use_up_no_attempt(self):
        ledger = make_ledger("r", num_ranks=2, max_store_attempts=1)
        for now in (0.0, 5.0, 10.0, 15.0):
            job = store(ledger, "r", 2, now=now)
            ledger.apply_report(bad(job, 0, Result.UNAVAILABLE), now)
            ledger.apply_report(bad(job, 1, Result.INDETERMINATE, 0), now)
            assert [ledger.wants_store("r", 2, now + later) for later in (0.0, 4.9, 5.0)] == [False, False, True]
        assert declined(ledger) == {}
        ledger.apply_report(done(job := store(ledger, "r", 2, now=20.0)), 20.0)
        settle(ledger, done(job, rank=1))
        assert ledger.is_through("r", 2)


@pytest.mark.parametrize("result", [r for r in Result if r is not Result.DONE])
def test_what_became_of_one_block_holds_back_no_other(result):
    """A full store refuses all the time, and makes room within milliseconds: a pause for everybody empties it."""
    ledger = make_ledger("a", "b")
    ledger.apply_report(bad(store(ledger, "a", 1), 0, result), 0.0)
    assert store(ledger, "b", 2, **OTHER).block_ids == (20, 21)
    assert store(ledger, "a", 2).block_ids == (11,)


def test_blocks_that_are_forgotten_as_known_are_stored_again_and_nothing_else_changes():
    """Beside a small cache, 131,072 hashes are known at most. Beyond that, the older half are copied again."""
    assert selection.KNOWN_HASHES == 131_072
    ledger = make_ledger("a", "b", "c")
    ledger._selection.known._half = 1
    settle(ledger, done(store(ledger, "a", 3)))
    assert nothing_to_store(ledger, "b", 3)
    settle(ledger, done(store(ledger, "c", 1, blocks=[30], hashes=[b"other"])))
    ledger.begin_generation("b")
    again = store(ledger, "b", 3)
    assert again.hashes == tuple(HASHES[:3])
    ledger.take_released()
    settle(ledger, done(again))
    assert released(ledger) == BLOCKS[2::-1]


class TestEndOfAPrompt:
    """What is stored of a prompt that has ended within a block."""

    def test_its_request_goes_on_as_if_it_were_another_s(self):
        ledger = make_ledger("r")
        before = ledger.view().trk
        job = ledger.emit_tail("r", BLOCKS[:2], HASHES[:2], now=5.0)
        assert job is not None
        assert (job.block_ids, job.hashes, job.generation) == (tuple(BLOCKS[:2]), tuple(HASHES[:2]), 2)
        assert ledger.view().trk == before
        assert dict(ledger.view().pins) == dict.fromkeys(BLOCKS[:2], 1)
        assert ledger.view().led[job.job_id].req == "r\0"  # whose it was, under an id that no request has
        assert ledger.has_pending_frees(lambda _: 1, 15.0)
        assert not ledger.has_pending_frees(lambda _: 1, 15.1)  # 10 s after it was emitted
        assert not settle(ledger, bad(job, 0, Result.FAILED)).current
        assert released(ledger) == BLOCKS[1::-1]
        assert ledger.view().trk == before
        assert declined(ledger) == {}

    def test_it_is_left_out_where_it_cannot_be_right_or_whole(self):
        ledger = make_ledger("loads", "r", max_pinned_blocks=1)
        load(ledger, "loads")
        assert ledger.emit_tail("loads", BLOCKS[2:3], HASHES[2:3], now=0.0) is None
        assert ledger.emit_tail("nobody", BLOCKS[2:3], HASHES[2:3], now=0.0) is None
        assert ledger.emit_tail("r", BLOCKS[2:4], HASHES[2:4], now=0.0) is None
        assert ledger.view().pins == {}
        assert ledger.emit_tail("r", BLOCKS[2:3], HASHES[2:3], now=0.0) is not None


def test_a_write_back_belongs_to_no_request_and_saves_known_blocks_again():
    """The store may have evicted them while vLLM still cached them."""
    ledger = make_ledger("r")
    settle(ledger, done(store(ledger, "r", 1)))

    job = ledger.emit_write_back(BLOCKS[:2], HASHES[:2], now=5.0)

    assert (job.block_ids, job.hashes) == (tuple(BLOCKS[:2]), tuple(HASHES[:2]))
    assert ledger.view().led[job.job_id].req == "\0"
    assert list(ledger.view().trk) == ["r"]
    assert ledger.pins_left == 98
    assert ledger.has_pending_frees(lambda _: 1, 15.0)


def test_only_a_generation_with_trusted_bytes_may_store():
    ledger = make_ledger("r", "loads")
    load(ledger, "loads")
    assert [ledger.may_store(request) for request in ("r", "loads", "nobody")] == [True, False, False]
    ledger.sibling_loads()
    assert not ledger.may_store("r")


def test_only_stored_hashes_are_known():
    ledger = make_ledger("r")
    ledger.apply_report(done(store(ledger, "r", 2)), 0.0)
    assert ledger.known_among(HASHES[1:]) == [HASHES[1]]


def test_a_hash_is_being_stored_until_its_job_ends():
    ledger = make_ledger("r")
    job = store(ledger, "r", 1)
    assert [ledger.is_storing(name) for name in HASHES[:2]] == [True, False]
    settle(ledger, done(job))
    assert not ledger.is_storing(HASHES[0])


@pytest.mark.parametrize("lost", range(3))
def test_a_lost_block_is_found_in_any_stretch_of_known_blocks(monkeypatch, lost):
    monkeypatch.setattr(selection, "STRETCH", 2)
    ledger = make_ledger("a", "b")
    settle(ledger, done(store(ledger, "a", 3)))
    ledger.forget_known([HASHES[lost]])
    assert store(ledger, "b", 3).hashes == (HASHES[lost],)
    assert ledger.snapshot().declined["known"] == 2


def test_a_renewed_hash_stays_known_while_its_neighbour_expires(monkeypatch):
    monkeypatch.setattr(selection, "KNOWN_HASHES", 4)
    ledger = make_ledger("r")
    settle(ledger, done(store(ledger, "r", 2)))
    ledger.renew_known(HASHES[:1])
    settle(ledger, done(store(ledger, "r", 3)))
    assert (ledger.known_agings, ledger.known_among(HASHES)) == (2, [HASHES[0], HASHES[2]])


def test_a_ledger_for_a_large_cache_remembers_more_hashes(monkeypatch):
    monkeypatch.setattr(selection, "KNOWN_HASHES", 4)
    times = {"stall_timeout_s": 10.0, "retry_backoff_s": 1.0, "outage_pause_s": 5.0}
    ledger = Ledger(num_ranks=1, pins=PinTable(9), max_store_attempts=1, cache_blocks=4, **times)
    ledger.begin_generation("r")
    for blocks in (2, 4):
        settle(ledger, done(store(ledger, "r", blocks)))
    assert ledger.known_among(HASHES) == HASHES[:4]

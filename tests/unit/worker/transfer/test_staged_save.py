"""Staged stores, step by step: when blocks and slots are free again, and what each answer of the store leads to."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from kvledger.keys import Note
from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.runtime.health import Health
from kvledger.worker.fence import Fence
from kvledger.worker.transfer.save import staged as staged_save
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue
from tests.unit.worker.ranks import HUNG, PASSED, Rank, before, objects
from tests.unit.worker.two_layers import WAYS, TwoLayerRank, stored

BLOCKS, ALL = (5, 2, 7), (0, 1, 2)
"""Two slots."""
FULL = Code.NO_AVAILABLE_HANDLE


class Storer(Rank):
    def __init__(self, retry_s: float = 0.3, **key_fields: Any) -> None:
        super().__init__(**key_fields)
        self.queue = SendQueue(self.clock)
        self.save = StagedSave(self.context, self.staging, self.queue, refused_retry_s=retry_s)
        self.given_back = before(self.staging, "give_back", lambda: None)

    def gather(self, fence: Fence = PASSED, **fields: Any) -> None:
        self.save.gather(self.start(Kind.STORE, BLOCKS, **fields), fence)

    def send(self) -> list[Any]:
        self.save.send(self.queue.drain())
        return self.reports()

    def add_folder(self, *, is_well: bool = True, borrow=lambda _: False, take_instead=lambda _: False) -> None:
        keeper = mock.Mock(takes_objects=lambda: is_well)
        keeper.writes.borrow = lambda batch, waits=False: take_instead(batch) if waits else borrow(batch)
        self.save.keepers = [keeper]
        self.save.context = replace(self.context, slot_timeout_s=10.0)

    def note_waits(self) -> list[float]:
        """From now on the list gets the longest wait for each slot."""
        take, waits = self.staging.take, []
        self.staging.take = lambda most, timeout_s: waits.append(timeout_s) or take(most, timeout_s)
        return waits


def test_blocks_are_free_after_the_last_slot_and_the_copies_are_stored():
    rank = Storer()
    told = before(rank.layout, "gather", rank.ledger.take_copied)
    rank.gather(keep=True)
    assert (told, len(rank.ledger.take_copied()), rank.reports()) == ([[], []], 1, [])
    rank.cache.zero_()
    assert rank.send() == [(Result.DONE, ())]
    assert (rank.backend.objects, len(rank.given_back)) == (objects(*BLOCKS), 2)
    assert (rank.backend.kept, rank.store.calls("put")) == (objects(*BLOCKS).keys(), 1)


def test_no_slot_can_be_sent_before_its_copy_has_ended():
    rank = Storer()
    waiting = before(rank.layout, "gather", lambda: len(rank.queue.waiting()))
    rank.gather()
    assert waiting == [0, 1]


def test_one_call_asks_for_all_objects_of_a_job_and_only_the_missing_objects_are_sent():
    rank = Storer()
    rank.backend.objects = objects(7)
    rank.gather()
    for batch in rank.queue.drain():
        rank.save.send([batch])
    assert (rank.calls(), rank.reports()) == ([("exists", [5, 2, 7]), ("put", [2]), ("put", [5])], [(Result.DONE, ())])


def test_a_spare_thread_never_sees_only_some_answers_of_a_job():
    rank = Storer()
    rank.gather()
    first, *waiting = rank.queue.drain()

    class Interrupted(dict):
        """The spare thread runs as soon as a single answer is there."""

        def __setitem__(self, position, answer):
            super().__setitem__(position, answer)
            if waiting:
                rank.save.send([waiting.pop()])

    first.progress.stored = Interrupted()
    rank.save.send([first])
    rank.save.send(waiting)
    assert rank.reports() == [(Result.DONE, ())]


@pytest.mark.parametrize(
    ("spoil", "fence", "result", "fault"),
    [
        (lambda _: None, HUNG, Result.FAILED, "store FenceTimeoutError"),
        (lambda r: r.health.failed("store"), PASSED, Result.UNAVAILABLE, "store not tried"),
        (lambda r: before(r.layout, "gather", r.staging.close), PASSED, Result.UNAVAILABLE, "store NoSlotError"),
        (lambda r: before(r.layout, "gather", [0].pop), PASSED, Result.FAILED, "store in this process IndexError"),
    ],
)
def test_nothing_is_sent_after_a_copy_failed(spoil, fence, result, fault):
    rank = Storer()
    spoil(rank)
    rank.gather(fence)
    assert (rank.send(), rank.faults.counts(), rank.calls()) == ([(result, ALL)], {fault: 1}, [])


@pytest.mark.parametrize(("owner", "method", "copies"), [("staging", "take", 0), ("layout", "gather", 1)])
@pytest.mark.parametrize(
    ("release", "result", "faults"),
    [("give_up", Result.INDETERMINATE, {}), ("copied", Result.FAILED, {"copy after release": 1})],
)
def test_released_blocks_are_neither_read_nor_sent(*, owner, method, copies, release, result, faults):
    rank = Storer()
    before(getattr(rank, owner), method, partial(getattr(rank.ledger, release), 1))
    made = before(rank.layout, "gather", lambda: None)
    rank.gather()
    assert (len(made), len(rank.given_back), rank.queue.waiting()) == (copies, 1, [])
    assert (rank.reports(), rank.faults.counts()) == ([(result, ALL)], faults)


@pytest.mark.parametrize(
    ("answers", "report", "quarantined", "is_down"),
    [
        ({("exists", 5): OSError()}, (Result.UNAVAILABLE, ALL), 0, True),
        ({("exists", 5): Code.RPC_FAIL}, (Result.UNAVAILABLE, (0,)), 0, True),
        ({("put", 5): OSError()}, (Result.INDETERMINATE, ALL), 3, True),
        ({("put", 5): Code.TRANSFER_FAIL}, (Result.INDETERMINATE, (0,)), 1, True),
        ({("put", 5): Code.INVALID_PARAMS, ("put", 7): FULL}, (Result.FAILED, (0, 2)), 0, False),
    ],
)
def test_one_bad_answer_among_good_answers(answers, report, quarantined, is_down):
    rank = Storer()
    rank.store.answers = answers
    rank.gather()
    assert (rank.send(), rank.staging.quarantined()) == ([report], quarantined)
    assert list(rank.faults.transitions()) == ["store breaker opened"] * is_down


@pytest.mark.parametrize(
    ("now", "report", "transitions"),
    [(0.5, (Result.UNAVAILABLE, ALL), []), (1.0, (Result.DONE, ()), ["store breaker probes", "store breaker closed"])],
)
def test_an_open_breaker_lets_a_call_through_after_its_delay(now, report, transitions):
    rank = Storer()
    rank.gather()
    rank.health.failed("store")
    rank.clock.now = now
    assert (rank.send(), list(rank.faults.transitions())) == ([report], ["store breaker opened", *transitions])


@pytest.mark.parametrize(("retry_s", "times_ms"), [(0.3, [5, 15, 35, 75, 155, 255]), (0.005, [5])])
def test_a_refused_object_is_sent_again_after_growing_pauses(retry_s, times_ms):
    rank = Storer(retry_s=retry_s)
    rank.store.answers["put", 7] = FULL
    rank.gather()
    for time_ms in times_ms:
        assert rank.send() == []
        rank.clock.now = rank.queue.waiting()[0].due
        assert rank.clock.now == pytest.approx(time_ms / 1000)
    assert rank.send() == [(Result.REFUSED, (2,))]
    assert rank.calls()[2:] == [("put", [7])] * len(times_ms)


def test_refused_objects_wait_as_long_as_the_store_makes_room():
    rank = Storer(retry_s=0.012)
    rank.store.answers = {("put", block): FULL for block in BLOCKS}
    rank.gather()
    for block in BLOCKS:
        assert rank.send() == []
        rank.clock.now += 1.0
        del rank.store.answers["put", block]
    assert rank.send() == [(Result.DONE, ())]


def test_after_a_refusal_calls_are_small_for_a_while_and_end_at_the_next_refusal(monkeypatch):
    monkeypatch.setattr(staged_save, "CAREFUL_OBJECTS", 1)
    rank = Storer()
    rank.store.answers = {("put", 2): FULL, ("put", 7): FULL}
    rank.gather()
    assert rank.send() == rank.send() == []
    rank.store.answers = {}
    assert rank.send() == [(Result.DONE, ())]
    rank.clock.now, rank.backend.objects = staged_save.CAREFUL_S, {}
    rank.gather(job_id=2)
    rank.send()
    assert [blocks for call, blocks in rank.calls() if call == "put"] == [[7, 2, 5], [7], [7], [2], [7, 2, 5]]


def test_a_put_that_timed_out_keeps_its_quarantine_and_ends_the_calls(monkeypatch):
    monkeypatch.setattr(staged_save, "CAREFUL_OBJECTS", 1)
    rank = Storer()
    rank.store.answers = {("put", block): FULL for block in BLOCKS}
    rank.gather()
    rank.send()
    rank.store.answers, rank.store.asked = {("put", 7): Code.TRANSFER_FAIL}, []
    rank.send()
    assert rank.staging.quarantined() == 2
    assert rank.calls() == [("put", [7])]


def refused_for_s(rank, job_id):
    """How long one job waits until it is reported."""
    begin = rank.clock.now
    rank.gather(job_id=job_id)
    while not rank.send():
        rank.clock.now = rank.queue.waiting()[0].due
    return rank.clock.now - begin


def test_all_refused_jobs_share_one_budget_until_the_store_takes_objects_again():
    rank, full = Storer(retry_s=1.0), {("put", block): FULL for block in BLOCKS}
    rank.store.answers = dict(full)
    assert 0.9 < sum(refused_for_s(rank, job_id) for job_id in range(1, 21)) <= 1.0 + 1e-9
    rank.store.answers = {}
    refused_for_s(rank, 21)
    rank.store.answers, rank.backend.objects = full, {}
    assert refused_for_s(rank, 22) > 0.9


@pytest.mark.parametrize("answer", [Code.RPC_TIMEOUT, OSError()])
def test_after_a_failed_call_blocks_wait_only_briefly_for_staging_memory(answer):
    rank = Storer()
    rank.save.context = replace(rank.context, slot_timeout_s=10.0, store_health=Health(rank.faults, failures=9))
    waits = rank.note_waits()
    for job_id, answers in enumerate([{("exists", 5): answer}, {}, {}], 1):
        rank.store.answers = answers
        refused_for_s(rank, job_id)
    assert waits[::2] == [10.0, 0.5, 10.0]


def test_a_job_that_waits_behind_a_call_is_not_stuck():
    rank = Storer()
    rank.gather()
    first = rank.queue.drain()
    rank.gather(job_id=2)
    rank.clock.now = 60.0
    rank.save.send(first)
    assert rank.ledger.expire() == []


def test_a_lane_that_dies_in_its_call_leaves_that_slot_in_quarantine_and_ends_each_batch_once():
    rank = Storer()
    rank.gather()
    batches = rank.queue.drain()
    rank.save.send(batches[:1])
    rank.store.answers["put", BLOCKS[0]] = SystemExit()
    with pytest.raises(SystemExit):
        rank.save.send(batches[1:])
    rank.save.lost(batches)
    assert (rank.reports(), rank.staging.quarantined()) == ([(Result.INDETERMINATE, (0,))], 1)


def test_a_slot_that_the_folder_takes_over_is_not_given_back():
    rank = Storer()
    rank.add_folder(borrow=lambda batch: len(batch.keys) == 1)
    rank.gather()
    assert (rank.send(), len(rank.given_back)) == ([(Result.DONE, ())], 1)


@pytest.mark.parametrize("answer", [Code.RPC_FAIL, OSError()])
def test_while_the_store_is_away_the_folder_alone_ends_a_save_and_blocks_may_wait_long_for_slots(answer):
    """The first job meets the failed call, and the second job meets the open breaker."""
    rank, lent = Storer(), []
    rank.add_folder(take_instead=lambda batch: lent.append(batch) or True)
    rank.store.answers["exists", 5] = answer
    waits = rank.note_waits()
    for job_id in (1, 2):
        rank.gather(job_id=job_id)
        assert rank.send() == [(Result.DONE, ())]
    rank.save.lost(lent)  # these batches are over, and their slots are the folder's
    assert (len(lent), rank.given_back, waits, rank.calls()) == (4, [], [10.0] * 4, [("exists", [5, 2, 7])])
    assert "store not tried" not in rank.faults.counts()


@pytest.mark.parametrize("is_well", [False, True], ids=["the folder is not well", "nobody takes the slots"])
def test_while_the_store_is_away_a_save_fails_if_the_folder_cannot_take_it(is_well):
    rank = Storer()
    rank.add_folder(is_well=is_well, take_instead=lambda _: not is_well)
    rank.store.answers["exists", 5] = OSError()
    rank.gather()
    assert (rank.send(), len(rank.given_back)) == ([(Result.UNAVAILABLE, ALL)], 2)


def test_with_a_folder_a_store_that_answers_still_gets_the_objects():
    rank = Storer()
    rank.add_folder()
    rank.backend.objects = objects(7)
    rank.gather()
    assert (rank.send(), rank.backend.objects) == ([(Result.DONE, ())], objects(*BLOCKS))


def test_batches_that_nobody_will_send_fail():
    rank = Storer()
    rank.gather()
    assert (rank.save.give_up_waiting(), rank.reports()) == (2, [(Result.FAILED, ALL)])


@pytest.mark.parametrize("way", WAYS)
def test_each_way_to_copy_makes_the_same_objects_and_the_loop_is_used_where_it_can_be(way):
    rank = TwoLayerRank(way)
    save = StagedSave(rank.context, rank.staging, SendQueue(rank.clock), refused_retry_s=1.0)
    by_pytorch = before(rank.layout, "gather", lambda: None)
    save.gather(rank.start(Kind.STORE, (5,)), PASSED)
    save.send(save.send_queue.drain())
    assert rank.backend.objects == dict([stored(5).popitem()])
    assert bool(by_pytorch) == (way != "loop")


@pytest.mark.parametrize(("piece_bytes", "sizes"), [(1, [1, 1, 1]), (600, [1, 1, 1]), (800, [2, 1])])
def test_a_slot_has_as_many_whole_objects_as_fit_into_a_piece_and_at_least_one(monkeypatch, piece_bytes, sizes):
    monkeypatch.setattr(staged_save, "PIECE_BYTES", piece_bytes)
    rank = Storer()
    rank.gather()
    assert [len(batch.keys) for batch in rank.queue.waiting()] == sizes


def test_jobs_share_a_call_if_they_prefer_the_same_first_owner():
    rank, calls, owners = Storer(), [], {b"1": ("a", "b"), b"2": ("b", "a"), b"3": ("a", "c")}
    rank.context.store.calls.placement = SimpleNamespace(owners=lambda home, _beside: owners[home])
    rank.store.put_near = lambda near, keys, *_, **__: calls.append((near, len(keys))) or [0] * len(keys)
    for job_id, home in enumerate(owners, 1):
        rank.save.gather(rank.start(Kind.STORE, (job_id,), job_id, home=home), PASSED)
    assert rank.send() == [(Result.DONE, ())] * 3
    assert calls == [(("a", "b"), 2), (("b", "a"), 1)]


def test_a_call_that_raises_does_not_change_the_result_of_a_job_that_had_nothing_in_it():
    rank = Storer()
    rank.store.answers = {("exists", 1): Code.INVALID_PARAMS, ("put", 2): OSError()}
    for job_id in (1, 2):
        rank.save.gather(rank.start(Kind.STORE, (job_id,), job_id), PASSED)
    assert rank.send() == [(Result.FAILED, (0,)), (Result.INDETERMINATE, (0,))]


def test_a_store_that_takes_one_object_in_three_earns_a_third_of_the_budget():
    rank, full = Storer(retry_s=0.9), {("put", block): FULL for block in BLOCKS}
    rank.store.answers = dict(full)
    refused_for_s(rank, 1)
    refused_for_s(rank, 2)
    del rank.store.answers["put", 5]
    assert 0.2 < refused_for_s(rank, 3) < 0.4


def add_two_tiers(rank: Storer, *, first_borrows: bool) -> list[mock.Mock]:
    keepers = [mock.Mock(), mock.Mock()]
    keepers[0].writes.borrow.return_value = first_borrows
    rank.save.keepers = keepers
    return keepers


@pytest.mark.parametrize("first_borrows", [True, False])
def test_each_tier_that_does_not_get_the_slot_copies_from_the_memory_later(first_borrows):
    rank = Storer()
    first, second = add_two_tiers(rank, first_borrows=first_borrows)
    rank.gather()
    batches = rank.queue.waiting()
    rank.send()
    calls = [mock.call.before_save(batches[0].job), *map(mock.call.write_later, batches)]
    assert [call for call in second.mock_calls if call != mock.call.takes_objects()] == calls
    assert first.write_later.call_count == (0 if first_borrows else 2)


@pytest.mark.parametrize(("from_cache", "is_dropped"), [((0, 1), True), ((0, 2), False)])
def test_a_note_on_a_cached_block_keeps_its_job_out_of_all_tiers_and_spares_other_jobs(from_cache, is_dropped):
    rank, lent = Storer(), []
    rank.add_folder(borrow=lambda batch: lent.append(batch.job.job_id))
    (note,) = rank.context.objects.key_space.note_keys(Note.SUSPECT, [bytes([BLOCKS[1]])], "e")
    rank.backend.objects[note] = b""
    rank.gather(from_cache=from_cache)
    rank.save.gather(rank.start(Kind.STORE, (3,), job_id=2), PASSED)
    assert rank.send() == [(Result.DROPPED, ALL) if is_dropped else (Result.DONE, ()), (Result.DONE, ())]
    assert rank.backend.objects.keys() - {note} == objects(3, *[] if is_dropped else BLOCKS).keys()
    assert (1 in lent, list(rank.context.suspect_saves)) == ((False, [(1, (1,))]) if is_dropped else (True, []))
    assert len(rank.given_back) == 3


def test_while_the_store_is_away_a_save_waits_only_for_the_first_tier():
    rank = Storer()
    _, second = add_two_tiers(rank, first_borrows=False)
    rank.health.failed("store")
    rank.gather()
    assert rank.send() == [(Result.UNAVAILABLE, ALL)]
    second.writes.borrow.assert_not_called()


def test_beside_a_gpu_a_slot_has_at_least_a_quarter_of_the_rows(monkeypatch):
    monkeypatch.setattr(staged_save, "PIECE_BYTES", 1)
    rank = TwoLayerRank("loop as beside a GPU")
    save = StagedSave(rank.context, rank.staging, SendQueue(rank.clock), refused_retry_s=1.0)
    save.gather(rank.start(Kind.STORE, BLOCKS), PASSED)
    assert [len(batch.keys) for batch in save.send_queue.waiting()] == [2, 1]


def test_only_the_code_0_says_that_an_object_is_stored():
    rank = Storer()
    rank.store.answers["put", 2] = 1
    rank.gather()
    assert [bad for _, bad in rank.send()] == [(1,)]

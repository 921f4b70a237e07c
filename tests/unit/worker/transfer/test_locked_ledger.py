"""What threads tell the rank's ledger, and waits that end."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest

from kvledger.errors import ProtocolError
from kvledger.protocol import Job, Kind, RankLedger, Result
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from tests.support.clock import FakeClock
from tests.support.ledgers import make_job, make_rank, queue
from tests.support.limits import HANG_S


@pytest.fixture
def running_load() -> LockedRankLedger:
    """A ledger whose load 1 has been started by its thread."""
    ledger = LockedRankLedger(RankLedger(rank=0, stuck_after_s=60, quarantine_s=60))
    ledger.accept(Job(job_id=1, kind=Kind.LOAD, generation=1, block_ids=(4,), hashes=(b"h",)))
    started = ledger.next_job(Kind.LOAD, lambda: False)
    assert started is not None
    return ledger


def test_the_end_of_the_last_job_is_waited_for(running_load):
    threading.Timer(0.05, lambda: running_load.finish(1, Result.FAILED, (0,))).start()
    assert running_load.wait_idle(HANG_S)
    assert [(report.result, report.bad) for report in running_load.take_reports()] == [(Result.FAILED, (0,))]


def test_a_wait_for_idleness_is_bounded(running_load):
    assert not running_load.wait_idle(0.01)


def test_an_ended_quarantine_is_not_taken_for_a_call_that_is_stuck():
    clock = FakeClock()
    ledger = LockedRankLedger(RankLedger(rank=0, stuck_after_s=10, quarantine_s=10), clock=clock)
    for job_id in (1, 2):
        queue(ledger, Job(job_id=job_id, kind=Kind.STORE, generation=1, block_ids=(4,), hashes=(b"h",)))
        ledger.next_job(Kind.STORE, lambda: False)
    assert ledger.quarantine(1, (0,))
    clock.now = 10.0
    assert ledger.expire() == [2]
    assert sorted(report.job_id for report in ledger.take_reports()) == [1, 2]


def test_what_ends_a_job_reaches_the_ledger():
    """A queued job is cancelled or dropped, a running one is copied, given up or quarantined with its bad positions."""
    clock = FakeClock()
    ledger = LockedRankLedger(RankLedger(rank=0, stuck_after_s=10, quarantine_s=10), clock=clock)
    jobs = [Job(job_id=n, kind=Kind.STORE, generation=1, block_ids=(4, 5), hashes=(b"h", b"i")) for n in range(1, 7)]
    for job in jobs[:5]:
        queue(ledger, job)
    for _ in range(2):
        ledger.next_job(Kind.STORE, lambda: False)
    assert ledger.copied(1)
    assert [one.job_id for one in ledger.take_copied()] == [1]
    assert ledger.give_up(1)
    assert ledger.quarantine(2, (1,))
    assert ledger.cancel(3)
    assert ledger.drop_queued(Kind.STORE) == 2
    ledger.drop(jobs[5])
    assert not ledger.wait_idle(0.0)
    clock.now = 10.0
    ledger.expire()
    assert ledger.wait_idle(0.0)
    assert [(report.job_id, report.bad) for report in ledger.take_reports()] == [
        (1, (0, 1)), (3, (0, 1)), (4, (0, 1)), (5, (0, 1)), (6, (0, 1)), (2, (1,))
    ]  # fmt: skip


def test_a_wait_for_a_report_ends_with_the_report(running_load):
    threading.Timer(0.05, lambda: running_load.finish(1, Result.DONE, ())).start()
    running_load.wait_report(HANG_S)
    assert [r.job_id for r in running_load.take_reports()] == [1]


def test_a_wait_for_a_report_is_bounded_and_none_without_a_job(running_load, monkeypatch):
    running_load.wait_report(0.01)
    assert running_load.take_reports() == []
    running_load.finish(1, Result.DONE, ())
    running_load.take_reports()
    monkeypatch.setattr(running_load._changed, "wait", lambda _: pytest.fail("it waits"))
    running_load.wait_report(HANG_S)


@pytest.mark.parametrize(("queued", "only_saves", "due"), [(1, True, False), (0, True, True), (1, False, True)])
def test_news_of_a_store_wait_only_while_more_stores_are_queued(monkeypatch, queued, only_saves, due):
    ledger, answers = LockedRankLedger(make_rank(*range(1, 2 + queued), running=False)), []
    ledger.copied(ledger.start(Kind.STORE).job_id)
    monkeypatch.setattr(ledger._changed, "wait_for", lambda is_due, _timeout_s: answers.append(bool(is_due())))
    ledger.wait_report(HANG_S, **{"only_saves": True} if only_saves else {})
    assert answers == [due]


def test_only_a_copied_job_is_refused_its_blocks():
    ledger = LockedRankLedger(make_rank(1, 2, running=True))
    ledger.copied(1)
    ledger.check_pinned(2)
    with pytest.raises(ProtocolError):
        ledger.check_pinned(1)


def test_only_a_guarded_stage_keeps_a_job_from_being_given_up(running_load):
    assert running_load.proceed(1, guarded=True)
    assert not running_load.give_up(1)
    assert running_load.proceed(1)
    assert running_load.give_up(1)


def test_a_job_is_guarded_until_each_of_its_threads_has_left_its_guarded_stage(running_load):
    with ThreadPoolExecutor(1) as other:
        assert other.submit(running_load.proceed, 1, guarded=True).result()
        assert running_load.proceed(1)
        assert not running_load.give_up(1)
        assert other.submit(running_load.proceed, 1).result()
    assert running_load.give_up(1)


def test_a_stage_that_is_not_guarded_protects_nothing_from_another_thread(running_load):
    with ThreadPoolExecutor(1) as other:
        assert other.submit(running_load.proceed, 1).result()
        assert running_load.proceed(1)
    assert running_load.give_up(1)


def test_the_sizes_of_the_next_jobs_can_be_seen():
    ledger = LockedRankLedger(make_rank(1, 2, 3))
    assert (ledger.queued_blocks(Kind.STORE), ledger.queued_blocks(Kind.STORE, 2)) == ([2], [2, 2])


@pytest.mark.parametrize(
    ("kind", "or_else", "waits"), [(Kind.STORE, False, []), (Kind.LOAD, True, []), (Kind.LOAD, False, [1.0])]
)
def test_a_thread_without_a_job_and_without_other_work_waits_up_to_a_second(monkeypatch, kind, or_else, waits):
    ledger, seen = LockedRankLedger(make_rank(1)), []
    monkeypatch.setattr(ledger._queued[kind], "wait_for", lambda is_due, timeout: is_due() or seen.append(timeout))
    ledger.wait_queued(kind, lambda: or_else)
    assert seen == waits


@pytest.mark.parametrize(("kind", "woken"), [(Kind.LOAD, {Kind.LOAD}), (None, {*Kind, "reports"})])
def test_only_the_threads_that_are_meant_are_woken(monkeypatch, kind, woken):
    ledger, seen = LockedRankLedger(make_rank()), set()
    for name, condition in {**ledger._queued, "reports": ledger._changed}.items():
        monkeypatch.setattr(condition, "notify_all", partial(seen.add, name))
    ledger.wake(kind)
    assert seen == woken


def test_a_short_wait_for_idleness_also_sees_the_end_of_the_job():
    rank = make_rank(1, 2, running=True)
    jobs = iter((1, 2))

    def clock() -> float:
        """One job ends before the wait, and the other job during the wait."""
        rank.finish(next(jobs), Result.DONE)
        return 0.0

    assert LockedRankLedger(rank, clock).wait_idle(0.001)


def test_an_abandoned_load_stays_open_and_in_quarantine():
    ledger = LockedRankLedger(make_rank())
    ledger.accept(make_job(1, Kind.LOAD))
    ledger.next_job(Kind.LOAD, lambda: False)
    assert not ledger.quarantined()
    ledger.quarantine(1, (0,))
    assert (ledger.abandon(1), ledger.is_open(1), ledger.quarantined()) == (True, True, {1})


def test_store_jobs_do_not_wake_a_thread_that_waits_for_loads():
    ledger, looks, jobs = LockedRankLedger(make_rank()), itertools.count(), 100
    with ThreadPoolExecutor() as pool:
        load = pool.submit(ledger.next_job, Kind.LOAD, lambda: next(looks) > jobs / 4)
        for job_id in range(1, jobs):
            queue(ledger, make_job(job_id))
            ledger.next_job(Kind.STORE, lambda: False)
            ledger.copied(job_id)
            ledger.finish(job_id, Result.DONE, ())
            time.sleep(0.001)  # lets the other thread run
        ledger.accept(make_job(jobs, Kind.LOAD))
        assert load.result(HANG_S) == make_job(jobs, Kind.LOAD)


def test_a_held_store_wakes_the_store_thread_only_with_its_confirmation():
    ledger = LockedRankLedger(make_rank())
    with mock.patch.object(ledger._queued[Kind.STORE], "notify_all") as wake:
        for job_id in (1, 2):
            ledger.accept(make_job(job_id))
        assert (ledger.apply_verdicts((), [1]), wake.call_count) == ([make_job(1)], 0)
        assert (ledger.apply_verdicts([2], ()), wake.call_count) == ([], 1)
    assert ledger.start(Kind.STORE) == make_job(2)


def test_a_load_wakes_its_threads_at_once():
    ledger = LockedRankLedger(make_rank())
    with mock.patch.object(ledger._queued[Kind.LOAD], "notify_all") as wake:
        ledger.accept(make_job(1, Kind.LOAD))
    assert wake.call_count == 1

"""A thread that dies is restarted a few times in a row, and whoever waits for it hears of it."""

import threading
from collections.abc import Callable, Iterator

import pytest

from kvledger.protocol import Job, Kind, RankLedger, Result
from kvledger.runtime import background
from kvledger.runtime.background import WorkerThread
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from tests.support.ledgers import queue

BOUND_S = 30.0


class Owner:
    """What a thread needs: a ledger, jobs that succeed or raise, and a note of each death."""

    def __init__(self) -> None:
        self.ledger = LockedRankLedger(RankLedger(rank=0, stuck_after_s=60, quarantine_s=60))
        self.errors: dict[int, BaseException] = {}
        self.prepare: Callable[[], object] = lambda: None
        self.deaths: list[tuple[int | None, str, bool]] = []
        self.heard = threading.Semaphore(0)
        self.thread = WorkerThread(
            "store",
            take=lambda stopping: self.ledger.next_job(Kind.STORE, stopping),
            run=self.run,
            prepare=self.prepares,
            lost=self.lost,
        )

    def prepares(self) -> None:
        self.prepare()

    def run(self, job: Job) -> None:
        if job.job_id in self.errors:
            raise self.errors[job.job_id]
        self.ledger.finish(job.job_id, Result.DONE, ())

    def lost(self, thread: WorkerThread[Job], job: Job | None, error: BaseException, over: bool) -> None:
        assert thread is self.thread
        assert not thread.alive
        self.deaths.append((None if job is None else job.job_id, type(error).__name__, over))
        if job is not None:
            self.ledger.finish(job.job_id, Result.FAILED, (0,))
        self.ledger.drop_queued(Kind.STORE)
        self.heard.release()

    def do(self, job_id: int) -> Result:
        queue(self.ledger, Job(job_id=job_id, kind=Kind.STORE, generation=1, block_ids=(1,), hashes=(b"h",)))
        assert self.ledger.wait_idle(BOUND_S)
        return self.ledger.take_reports()[0].result


@pytest.fixture
def owner(monkeypatch) -> Iterator[Owner]:
    monkeypatch.setattr(background, "RESTART_PAUSE_S", 0.01)
    made = Owner()
    yield made
    made.thread.ask_to_stop()
    made.ledger.wake()
    assert made.thread.join(BOUND_S)
    assert not made.thread.alive


@pytest.mark.parametrize("error", [RuntimeError("broke"), SystemExit(1)], ids=lambda e: type(e).__name__)
def test_a_job_that_raises_outside_its_own_guard_ends_and_the_lane_goes_on(owner, error):
    owner.errors[1] = error
    assert owner.thread.start()
    assert owner.do(1) is Result.FAILED
    assert owner.do(2) is Result.DONE
    assert owner.deaths == [(1, type(error).__name__, False)]
    assert owner.thread.alive


def test_a_lane_that_cannot_be_prepared_is_not_alive_and_over_after_a_few_attempts(owner):
    empty: dict[str, object] = {}
    owner.prepare = lambda: empty["x"]
    assert not owner.thread.start()
    for _ in range(background.RESTARTS + 1):
        assert owner.heard.acquire(timeout=BOUND_S)
    owner.thread._thread.join(BOUND_S)
    assert not owner.thread.alive
    assert owner.deaths == [(None, "KeyError", False)] * background.RESTARTS + [(None, "KeyError", True)]


def test_a_job_that_runs_to_its_end_begins_a_new_row_of_restarts(owner):
    assert owner.thread.start()
    for job_id in range(1, 4 * background.RESTARTS, 2):
        owner.errors[job_id] = RuntimeError("broke")
        assert owner.do(job_id) is Result.FAILED
        assert owner.do(job_id + 1) is Result.DONE
    assert not any(over for _, _, over in owner.deaths)


def test_a_preparation_that_hangs_holds_the_start_no_longer_than_its_bound(owner, monkeypatch):
    monkeypatch.setattr(background, "START_TIMEOUT_S", 0.05)
    gate = threading.Event()
    owner.prepare = lambda: None if gate.wait(BOUND_S) else pytest.fail("the gate stayed closed")
    assert not owner.thread.start()
    gate.set()
    assert owner.do(1) is Result.DONE
    assert owner.thread.alive

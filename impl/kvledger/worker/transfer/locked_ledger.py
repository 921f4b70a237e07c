"""The rank's ledger behind one lock, with conditions on which transfer threads wait."""

import threading
from collections.abc import Callable, Collection
from typing import Concatenate

from kvledger.protocol import Job, Kind, RankLedger, Result
from kvledger.runtime.clock import running_time


def _locked[**P, T](method: Callable[Concatenate[RankLedger, P], T]) -> Callable[Concatenate["LockedRankLedger", P], T]:
    """A method that only adds the lock. It calls the ledger's method by name, so that an override counts."""

    def call(self: "LockedRankLedger", /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self._changed:
            result: T = getattr(self._ledger, method.__name__)(*args, **kwargs)
            return result

    return call


class LockedRankLedger:
    """Has the methods of `RankLedger`, which documents them, and adds a lock and the clock (seconds of running time)."""

    def __init__(self, ledger: RankLedger, clock: Callable[[], float] = running_time) -> None:
        self._ledger = ledger
        self._clock = clock
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        # A thread that wakes for nothing takes the interpreter away from the model's thread.
        self._queued = {kind: threading.Condition(lock) for kind in Kind}
        self._quarantined: set[int] = set()
        self._guarded: dict[int, int] = {}
        """For each thread in a guarded stage, its job."""

    check_pinned = _locked(RankLedger.check_pinned)
    abandon = _locked(RankLedger.abandon)
    is_open = _locked(RankLedger.is_open)
    drop = _locked(RankLedger.drop)
    cancel = _locked(RankLedger.cancel)
    give_up = _locked(RankLedger.give_up)
    drop_queued = _locked(RankLedger.drop_queued)
    take_reports = _locked(RankLedger.take_reports)
    take_copied = _locked(RankLedger.take_copied)
    is_idle = _locked(RankLedger.is_idle)
    census = _locked(RankLedger.census)
    view = _locked(RankLedger.view)
    snapshot = _locked(RankLedger.snapshot)

    def accept(self, job: Job) -> None:
        with self._changed:
            self._ledger.accept(job)
            if self._ledger.is_open(job.job_id):
                self._queued[job.kind].notify_all()

    def apply_verdicts(self, confirmed: Collection[int], refused: Collection[int]) -> list[Job]:
        with self._changed:
            to_drop = self._ledger.apply_verdicts(confirmed, refused)
            if confirmed:
                self._queued[Kind.STORE].notify_all()
            return to_drop

    def next_job(self, kind: Kind, stopping: Callable[[], bool]) -> Job | None:
        """Wait for a job of this kind and start it; None when `stopping()`."""
        with self._changed:
            while not stopping():
                job = self._ledger.start(kind, self._clock())
                if job is not None:
                    return job
                self._queued[kind].wait(timeout=1.0)
            return None

    def start(self, kind: Kind) -> Job | None:
        with self._changed:
            return self._ledger.start(kind, self._clock())

    def queued_blocks(self, kind: Kind, most: int = 1) -> list[int]:
        with self._changed:
            return self._ledger.queued_blocks(kind, most)

    def wait_queued(self, kind: Kind, or_else: Callable[[], bool]) -> None:
        """Wait up to a second for a queued job of this kind, or for `or_else()`. `wake` makes the thread look again."""
        with self._changed:
            self._queued[kind].wait_for(lambda: or_else() or self.queued_blocks(kind), timeout=1.0)

    def wake(self, kind: Kind | None = None) -> None:
        """Make the threads that wait for this kind of job, or all waiting threads, look at their condition."""
        with self._changed:
            for condition in (self._queued[kind],) if kind else (self._changed, *self._queued.values()):
                condition.notify_all()

    def proceed(self, job_id: int, *, guarded: bool = False) -> bool:
        """Several threads may run one job. The job is guarded until each of them has asked again after its guarded stage."""
        thread = threading.get_ident()
        with self._changed:
            self._guarded.pop(thread, None)
            goes_on = self._ledger.proceed(job_id, self._clock(), guarded=guarded or job_id in self._guarded.values())
            if goes_on and guarded:
                self._guarded[thread] = job_id
            return goes_on

    def copied(self, job_id: int) -> bool:
        with self._changed:
            done = self._ledger.copied(job_id)
            self._changed.notify_all()
            return done

    def finish(self, job_id: int, result: Result, bad: tuple[int, ...]) -> bool:
        with self._changed:
            done = self._ledger.finish(job_id, result, bad)
            self._changed.notify_all()
            return done

    def quarantine(self, job_id: int, bad: tuple[int, ...]) -> bool:
        with self._changed:
            held = self._ledger.quarantine(job_id, bad, self._clock())
            if held:
                self._quarantined.add(job_id)
            return held

    def quarantined(self) -> set[int]:
        with self._changed:
            return set(self._quarantined)

    def expire(self) -> list[int]:
        """See `RankLedger.expire`. Answers only the jobs whose call never came back, not the quarantines that are over."""
        with self._changed:
            over = self._ledger.expire(self._clock())
            stuck = [job_id for job_id in over if job_id not in self._quarantined]
            self._quarantined.difference_update(over)
            return stuck

    def wait_report(self, timeout_s: float, *, only_saves: bool = False) -> None:
        """Wait until there is something to hand out or no job is open, at most `timeout_s`.

        With `only_saves`, news also wait while further saves are queued. A step for each of them would slow their copies down.
        """

        def is_due() -> bool:
            return self._ledger.has_news() and not (only_saves and self.queued_blocks(Kind.STORE))

        with self._changed:
            self._changed.wait_for(lambda: is_due() or self._ledger.is_idle(), timeout_s)

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until no job is open, at most `timeout_s`."""
        deadline = self._clock() + timeout_s
        with self._changed:
            while not self._ledger.is_idle():
                left = deadline - self._clock()
                if left <= 0:
                    return False
                self._changed.wait(timeout=left)
            return True

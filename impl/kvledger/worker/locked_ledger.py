"""The rank's ledger behind one lock, with conditions on which transfer threads wait."""

import threading
import time
from collections.abc import Callable

from kvledger.protocol import Copied, Job, Kind, Life, RankLedger, RankSnapshot, RankView, Report, Result


class LockedRankLedger:
    """Has the methods of `RankLedger`, which documents them, and adds a lock and the clock (seconds, monotonic)."""

    def __init__(self, ledger: RankLedger, clock: Callable[[], float] = time.monotonic) -> None:
        self._ledger = ledger
        self._clock = clock
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        # A thread that wakes for nothing takes the interpreter away from the model's thread.
        self._queued = {kind: threading.Condition(lock) for kind in Kind}
        self._quarantined: set[int] = set()

    def accept(self, job: Job) -> None:
        with self._changed:
            self._ledger.accept(job)
            self._queued[job.kind].notify_all()

    def next_job(self, kind: Kind, stopping: Callable[[], bool]) -> Job | None:
        """Wait for a job of this kind and start it; None when `stopping()`."""
        with self._changed:
            while not stopping():
                job = self._ledger.start(kind, self._clock())
                if job is not None:
                    return job
                self._queued[kind].wait(timeout=1.0)
            return None

    def wake(self) -> None:
        """Make waiting threads look at their stop flag."""
        with self._changed:
            for condition in (self._changed, *self._queued.values()):
                condition.notify_all()

    def proceed(self, job_id: int, *, guarded: bool = False) -> bool:
        with self._changed:
            return self._ledger.proceed(job_id, self._clock(), guarded=guarded)

    def check_pinned(self, job_id: int) -> None:
        with self._changed:
            self._ledger.check_pinned(job_id)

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

    def is_quarantined(self, job_id: int) -> bool:
        with self._changed:
            return job_id in self._quarantined

    def abandon(self, job_id: int) -> bool:
        with self._changed:
            return self._ledger.abandon(job_id)

    def is_open(self, job_id: int) -> bool:
        with self._changed:
            return self._ledger.is_open(job_id)

    def drop(self, job: Job) -> None:
        with self._changed:
            self._ledger.drop(job)

    def cancel(self, job_id: int) -> bool:
        with self._changed:
            return self._ledger.cancel(job_id)

    def give_up(self, job_id: int) -> bool:
        with self._changed:
            return self._ledger.give_up(job_id)

    def drop_queued(self, kind: Kind) -> int:
        with self._changed:
            return self._ledger.drop_queued(kind)

    def expire(self) -> list[int]:
        """See `RankLedger.expire`. Answers only the jobs whose call never came back, not the quarantines that are over."""
        with self._changed:
            over = self._ledger.expire(self._clock())
            stuck = [job_id for job_id in over if job_id not in self._quarantined]
            self._quarantined.difference_update(over)
            return stuck

    def wait_report(self, timeout_s: float) -> None:
        """Wait until there is something to hand out or no job is open, at most `timeout_s`."""
        with self._changed:
            self._changed.wait_for(lambda: self._ledger.has_news() or self._ledger.is_idle(), timeout_s)

    def take_reports(self) -> list[Report]:
        with self._changed:
            return self._ledger.take_reports()

    def take_copied(self) -> list[Copied]:
        with self._changed:
            return self._ledger.take_copied()

    def is_idle(self) -> bool:
        with self._changed:
            return self._ledger.is_idle()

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

    def census(self) -> list[tuple[Kind, Life, int]]:
        with self._changed:
            return self._ledger.census()

    def view(self) -> RankView:
        with self._changed:
            return self._ledger.view()

    def snapshot(self) -> RankSnapshot:
        with self._changed:
            return self._ledger.snapshot()

"""A rank's half of the protocol: it tracks each job from its arrival to its one report.

The scheduler side frees KV blocks because of what the ranks report, so these rules must hold whatever fails:

- A save starts only after the scheduler side has confirmed it.
- Each job is reported exactly once.
- A job that may still move bytes of KV blocks is not reported before its time limit.
- Nothing here is kept by request id, because vLLM reuses those ids.

This module has no clock, thread or lock. The code and the model call a save a *store*. A docstring that begins with a
name like `RankStart` implements that action of the TLA+ model: `RankAccept`, `RankStart`, `RankCopied`, `RankFinish`,
`RankQuarantine`, `RankAbandon`, `RankDrop`, `RankExpire` and `TakeReports`.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from kvledger.errors import ProtocolError
from kvledger.protocol.jobs import RANK_LIFE, Copied, Job, Kind, Life, Report, Result
from kvledger.protocol.views import RankView

RETIRED_REMEMBERED = 4096

STARTED = (Life.RUNNING, Life.COPIED)


@dataclass(slots=True)
class RankJob:
    """The state of one open job on this rank.

    A job that runs or is in quarantine expires at the time `until`, unless it is `guarded` (see `RankLedger.proceed`).
    """

    job: Job
    life: Life = Life.QUEUED
    until: float = 0.0
    guarded: bool = False
    bad: tuple[int, ...] = ()
    abandoned: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RankSnapshot:
    """How many of a rank's jobs are in each state, for metrics and tests."""

    queued: int
    running: int
    copied: int
    quarantined: int
    unread_reports: int


class RankLedger:
    """One rank's account of its jobs. It says whether a job may start or go on, and makes the job's report.

    It is not thread-safe. The rank's threads share it through `LockedRankLedger`.
    """

    def __init__(self, *, rank: int, stuck_after_s: float, quarantine_s: float) -> None:
        self._rank = rank
        self._stuck_after_s = stuck_after_s
        self._quarantine_s = quarantine_s
        # Saves that await their verdict. They are not among `_jobs`, because only a later plan can start or end them.
        self._held: dict[int, Job] = {}
        self._refused: set[int] = set()
        self._jobs: dict[int, RankJob] = {}
        # Two indexes of `_jobs`, so that handling one job does not scan all queued jobs.
        self._queued: dict[Kind, OrderedDict[int, RankJob]] = {kind: OrderedDict() for kind in Kind}  # by id
        self._begun: dict[int, RankJob] = {}
        self._reports: list[Report] = []
        self._copied: list[int] = []
        self._retired: OrderedDict[int, None] = OrderedDict()

    def accept(self, job: Job) -> None:
        """`RankAccept`: queue a load, or hold a save until its verdict (`Taken` in the model).

        Raises:
            ProtocolError: this rank has seen the job before.
        """
        self._check_new(job.job_id)
        if job.kind is Kind.STORE:
            self._held[job.job_id] = job
        else:
            self._enqueue(job)

    def _check_new(self, job_id: int) -> None:
        if job_id in self._held or job_id in self._refused or job_id in self._jobs or job_id in self._retired:
            raise ProtocolError("job told twice", job_id=job_id, rank=self._rank, action="RankAccept")

    def apply_verdicts(self, confirmed: Iterable[int], refused: Iterable[int]) -> list[Job]:
        """`Judged`, a part of `RankAccept`: queue the confirmed saves. Returns the refused saves, which the caller must `drop`.

        Ids of jobs that are not held are ignored, because a plan may repeat a verdict.
        """
        to_drop = self._take_held(refused)
        self._refused.update(job.job_id for job in to_drop)
        for job in self._take_held(confirmed):
            self._enqueue(job)
        return to_drop

    def _take_held(self, job_ids: Iterable[int]) -> list[Job]:
        return [self._held.pop(job_id) for job_id in sorted(self._held.keys() & job_ids)]

    def _enqueue(self, job: Job) -> None:
        queue = self._queued[job.kind]
        in_order = not queue or next(reversed(queue)) < job.job_id
        self._jobs[job.job_id] = queue[job.job_id] = RankJob(job)
        if not in_order:
            self._queued[job.kind] = OrderedDict(sorted(queue.items()))

    def start(self, kind: Kind, now: float) -> Job | None:
        """`RankStart`: start and return the oldest queued job of this kind. None if no such job is queued."""
        entry = next(iter(self._queued[kind].values()), None)
        if entry is None:
            return None
        self.start_job(entry.job.job_id, now)
        return entry.job

    def start_job(self, job_id: int, now: float) -> bool:
        """`RankStart` of this job. False if the job is not queued."""
        entry = self._jobs.get(job_id)
        if entry is None or entry.life is not Life.QUEUED:
            return False
        self._move(entry, "RankStart")
        entry.until = now + self._stuck_after_s
        return True

    def queued_blocks(self, kind: Kind, most: int) -> list[int]:
        """The sizes of the next jobs of this kind that will start, at most `most`."""
        return [len(entry.job.block_ids) for entry in islice(self._queued[kind].values(), most)]

    def proceed(self, job_id: int, now: float, *, guarded: bool = False) -> bool:
        """Whether a running job may begin its next stage. If so, its time limit starts anew.

        False means that the job was given up, and must not touch its blocks again. A `guarded` stage writes KV blocks
        from this process and always ends by itself, so the job cannot be given up during that stage.
        """
        entry = self._jobs.get(job_id)
        if entry is None or entry.life not in STARTED or entry.abandoned:
            return False
        entry.until = now + self._stuck_after_s
        entry.guarded = guarded
        return True

    def check_pinned(self, job_id: int) -> None:
        """Raise ProtocolError if the job was reported as copied: its blocks may belong to another request by now."""
        entry = self._jobs.get(job_id)
        if entry is not None and entry.life is Life.COPIED:
            raise ProtocolError(
                "job reads its blocks after it was copied", job_id=job_id, rank=self._rank, action="RankCopied"
            )

    def copied(self, job_id: int) -> bool:
        """`RankCopied`: a staged save no longer reads its blocks, so their pins can go. False if it was given up before."""
        entry = self._jobs.get(job_id)
        if entry is None or entry.life is not Life.RUNNING:
            return False
        self._move(entry, "RankCopied")
        self._copied.append(job_id)
        return True

    def finish(self, job_id: int, result: Result, bad: tuple[int, ...] = ()) -> bool:
        """`RankFinish`: the result is final. False if the job had been given up before (nothing happens then)."""
        entry = self._jobs.get(job_id)
        if entry is None or entry.life not in STARTED:
            if job_id in self._retired:
                return False
            raise ProtocolError(
                "job does not run here, or ended long ago", job_id=job_id, rank=self._rank, action="RankFinish"
            )
        self._report(entry, "RankFinish", result, bad)
        return True

    def quarantine(self, job_id: int, bad: tuple[int, ...], now: float) -> bool:
        """`RankQuarantine`: a call has timed out, and may still move bytes of KV blocks. Delay the report by `quarantine_s`."""
        entry = self._jobs.get(job_id)
        if entry is None or entry.life is not Life.RUNNING:
            return False
        self._move(entry, "RankQuarantine")
        entry.until = now + self._quarantine_s
        entry.guarded = False  # a quarantine always expires, even after a guarded stage
        entry.bad = bad
        return True

    def abandon(self, job_id: int) -> bool:
        """`RankAbandon`: no request waits for this direct load any more. The load begins no further stage.

        Its report still waits until nothing moves. False if the job is no started load, or was abandoned before.
        """
        entry = self._jobs.get(job_id)
        if entry is None or entry.job.kind is not Kind.LOAD or entry.life is Life.QUEUED or entry.abandoned:
            return False
        entry.abandoned = True
        return True

    def drop(self, job: Job) -> None:
        """`RankDrop`: report a job that has never started, because it was refused, cancelled or not submitted, or at shutdown."""
        self._held.pop(job.job_id, None)
        self._refused.discard(job.job_id)
        if job.job_id not in self._jobs:
            self._check_new(job.job_id)
            self._enqueue(job)
        self._report(self._jobs[job.job_id], "RankDrop", Result.DROPPED, _all(job))

    def cancel(self, job_id: int) -> bool:
        """`RankDrop` for a job that is still queued; False if it runs or is over."""
        entry = self._jobs.get(job_id)
        if entry is None or entry.life is not Life.QUEUED:
            return False
        self.drop(entry.job)
        return True

    def drop_queued(self, kind: Kind) -> int:
        """`RankDrop` for all jobs of a kind still queued (shutdown, or their thread is stuck); returns how many."""
        queued = [entry.job for entry in self._queued[kind].values()]
        for job in queued:
            self.drop(job)
        return len(queued)

    def expire(self, now: float) -> list[int]:
        """`RankExpire`: quarantines that are over, and jobs whose call never came back, are reported."""
        over = [e for _, e in sorted(self._begun.items()) if not e.guarded and now >= e.until]
        for entry in over:
            self._report(entry, "RankExpire", Result.INDETERMINATE, entry.bad or _all(entry.job))
        return [e.job.job_id for e in over]

    def give_up(self, job_id: int) -> bool:
        """`RankExpire` at once, for a load that nobody waits for any longer; False if it is guarded or over."""
        entry = self._jobs.get(job_id)
        if entry is None or entry.life not in STARTED or entry.guarded:
            return False
        self._report(entry, "RankExpire", Result.INDETERMINATE, _all(entry.job))
        return True

    def take_reports(self) -> list[Report]:
        """`TakeReports`: hands each report out once, in the order in which the jobs ended."""
        reports, self._reports = self._reports, []
        return reports

    def take_copied(self) -> list[Copied]:
        """`TakeReports`, of jobs that are copied and not reported: each once, in the order in which they were."""
        copied, self._copied = self._unsent_copied(), []
        return copied

    def _unsent_copied(self) -> list[Copied]:
        return [Copied(job_id=j, ranks=(self._rank,)) for j in self._copied if j in self._jobs]

    def has_news(self) -> bool:
        """Whether `take_reports` or `take_copied` would hand out any."""
        return bool(self._reports or self._copied)

    def is_open(self, job_id: int) -> bool:
        """Whether the job is queued, running or quarantined here."""
        return job_id in self._jobs

    def is_idle(self) -> bool:
        """Whether no job is queued, running or quarantined."""
        return not self._jobs

    def census(self) -> list[tuple[Kind, Life, int]]:
        """The kind, the state and the number of blocks of every open job."""
        return [(e.job.kind, e.life, len(e.job.block_ids)) for e in self._jobs.values()]

    def view(self) -> RankView:
        """A copy of the state, in the form that tests compare with the model."""
        return RankView(
            lives={j: e.life for j, e in self._jobs.items()},
            over=frozenset(self._retired),
            ready=tuple(self._reports),
            copied=tuple(self._unsent_copied()),
            held=frozenset(self._held),
            refused=frozenset(self._refused),
        )

    def snapshot(self) -> RankSnapshot:
        """Count the jobs in each state."""
        lives = [e.life for e in self._jobs.values()]
        return RankSnapshot(
            queued=lives.count(Life.QUEUED),
            running=lives.count(Life.RUNNING),
            copied=lives.count(Life.COPIED),
            quarantined=lives.count(Life.QUARANTINED),
            unread_reports=len(self._reports),
        )

    def _move(self, entry: RankJob, action: str) -> None:
        new = RANK_LIFE.get((entry.life, action))
        if new is None:
            raise ProtocolError(f"job is {entry.life.value}", job_id=entry.job.job_id, rank=self._rank, action=action)
        entry.life, job = new, entry.job
        self._queued[job.kind].pop(job.job_id, None)
        if new is Life.REPORTED:
            self._begun.pop(job.job_id, None)
        else:
            self._begun[job.job_id] = entry

    def _report(self, entry: RankJob, action: str, result: Result, bad: tuple[int, ...]) -> None:
        self._move(entry, action)
        if entry.abandoned:
            result, bad = max(result, Result.FAILED), _all(entry.job)
        job_id = entry.job.job_id
        self._reports.append(Report(job_id=job_id, ranks=(self._rank,), result=result, bad=bad))
        del self._jobs[job_id]
        self._retired[job_id] = None
        while len(self._retired) > RETIRED_REMEMBERED:
            self._retired.popitem(last=False)


def _all(job: Job) -> tuple[int, ...]:
    return tuple(range(len(job.block_ids)))

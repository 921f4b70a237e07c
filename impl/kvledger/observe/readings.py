"""From what each side knows anyway to the series of `observe/metrics.py`. Read once in a while, never counted twice."""

from collections import Counter
from collections.abc import Iterable, Mapping

from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Job, Kind, LedgerSnapshot, Life
from kvledger.runtime.faults import Faults

KINDS = [kind.value for kind in Kind]
OPEN_LIVES = (Life.QUEUED, Life.RUNNING, Life.COPIED, Life.QUARANTINED)


class JobTimes:
    """Since when each open job is under way; how long those that are over took goes to the meter."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._since: dict[int, tuple[str, float]] = {}  # in the order in which they were emitted

    def begin(self, jobs: Iterable[Job], now: float) -> None:
        """These jobs are told to the ranks."""
        if self._meter.on:
            self._since.update((job.job_id, (job.kind.value, now)) for job in jobs)

    def end(self, job: Job, now: float) -> None:
        """Every rank has reported the job."""
        kind, since = self._since.pop(job.job_id, ("", now))
        if kind:
            self._meter.observe(metrics.JOB_TIME, now - since, kind)

    def readings(self, now: float) -> dict[str, float]:
        """Open jobs of each kind, and the age of the oldest."""
        count = Counter(kind for kind, _ in self._since.values())
        oldest = dict(reversed(self._since.values()))  # the first of a kind counts
        return {
            **{metrics.OPEN_JOBS.series(kind): count[kind] for kind in KINDS},
            **{metrics.OLDEST_JOB.series(kind): now - oldest.get(kind, now) for kind in KINDS},
        }


def of_ledger(ledger: LedgerSnapshot, *, mute: bool) -> dict[str, float]:
    """What the scheduler side's ledger says."""
    return {
        metrics.PINNED.series(): ledger.pins.blocks,
        metrics.PINNED_LIMIT.series(): ledger.pins.max_blocks,
        metrics.RETRY.series(): ledger.retries,
        metrics.MUTED.series(): mute,
        **{metrics.DECLINED.series(reason): count for reason, count in ledger.declined.items()},
        **{
            metrics.JOBS.series(kind, result): count
            for kind, results in ledger.settled.items()
            for result, count in results.items()
        },
    }


def of_jobs(rank: str, jobs: Iterable[tuple[Kind, Life, int]]) -> dict[str, float]:
    """A rank's open jobs, given as kind, life and number of blocks."""
    open_jobs = list(jobs)
    count = Counter((kind, life) for kind, life, _ in open_jobs)
    return {
        metrics.QUARANTINED.series(rank, "kv_cache"): sum(n for _, life, n in open_jobs if life is Life.QUARANTINED),
        **{
            metrics.RANK_JOBS.series(rank, kind.value, life.value): count[kind, life]
            for kind in Kind
            for life in OPEN_LIVES
        },
    }


def of_threads(rank: str, faults: Faults, breakers: Mapping[str, bool], lanes: Mapping[str, bool]) -> dict[str, float]:
    """What is true of every user of the store: what went wrong, which breakers are open, which threads work."""
    return {
        **{metrics.FAULTS.series(rank, fault): count for fault, count in faults.counts().items()},
        **{metrics.BREAKER_OPEN.series(rank, name): is_open for name, is_open in breakers.items()},
        **{metrics.LANE_UP.series(rank, name): alive for name, alive in lanes.items()},
    }

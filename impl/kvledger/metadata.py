"""What crosses vLLM's process boundary: a step's plan to the ranks, the ranks' reports back."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from kvledger.cache.samples import Sample
from kvledger.errors import ConfigError, ProtocolError, UnsupportedError
from kvledger.keys import WITH_SECRET
from kvledger.observe.state import RankProblems
from kvledger.protocol import Abandoned, Copied, Kind, Report, Result, StepPlan
from kvledger.settings.place import Joined


@dataclass
class RankHandshake(KVConnectorHandshakeMetadata):
    """Rank → scheduler side, once at start: the store that the rank has joined, and the namespace of its keys."""

    joined: Joined
    namespace: str
    replicas: tuple[int, ...] = ()
    """For each stored cache group, how many ranks count as replicas."""

    def check_secrets(self, of_scheduler: str, setting: str) -> None:
        """Raise ConfigError if this rank would encrypt its objects with another secret than the scheduler's, or with none."""
        own, theirs = (agreement.split(WITH_SECRET)[1:] for agreement in (self.namespace, of_scheduler))
        if own != theirs:
            remedy = (
                f"the scheduler's secrets have the fingerprints {theirs}; give scheduler and ranks the same secrets"
            )
            raise ConfigError(setting, own, remedy, f"a rank on {self.joined.place.host}")

    def check_replicas(self, of_scheduler: tuple[int, ...]) -> None:
        """Raise UnsupportedError if the scheduler would compare other ranks than those that share their objects."""
        if self.replicas != of_scheduler:
            raise UnsupportedError(
                "store_copies_once",
                True,
                f"this rank counts {list(self.replicas)} ranks as replicas in its cache groups, and the scheduler "
                f"{list(of_scheduler)}; set store_copies_once to false, and report the model",
                f"a rank on {self.joined.place.host}",
            )

    def check_namespace(self, of_scheduler: str) -> None:
        """Raise UnsupportedError if the scheduler would never find what this rank saves."""
        if self.namespace != of_scheduler:
            own, theirs = (agreement.partition(WITH_SECRET)[0] for agreement in (self.namespace, of_scheduler))
            raise UnsupportedError(
                "namespace",
                own,
                f"the scheduler works in namespace {theirs}; give scheduler and ranks the same settings and "
                "environment, and compare the facts in their logs",
                f"a rank on {self.joined.place.host}",
            )


@dataclass
class NoPlan(KVConnectorMetadata):
    """Scheduler → every rank, in an engine that serves without the store."""


@dataclass
class LedgerMetadata(KVConnectorMetadata):
    """Scheduler side → every rank: the step's plan."""

    plan: StepPlan
    stats: bool = False
    """Whether vLLM collects stats: only its scheduler's process knows (contract O-01)."""


@dataclass
class LedgerWorkerMetadata(KVConnectorWorkerMetadata):
    """Ranks → scheduler side: reports and word of copied jobs, laid side by side by vLLM's aggregator.

    Every rank says the same of the same jobs, mostly: that they are done. So jobs of which a rank says the same travel as
    bare numbers, and ranks that say the same of a job become one `Report`. The scheduler's process unpacks this for every
    rank in every step; as a `Report` each that takes it some 30 times as long.
    """

    said: tuple[tuple[int, Result, tuple[int, ...], tuple[int, ...]], ...]
    """A rank, result and bad positions, and the jobs that it says this of."""
    copies: tuple[tuple[int, tuple[int, ...]], ...]
    """A rank, and the jobs that it has copied."""
    dead_kinds: frozenset[Kind]
    """Kinds of jobs that some rank will never run again."""
    abandoned: tuple[Abandoned, ...] = ()
    """Rare, so each rank's word travels as it is."""
    load_seconds: tuple[tuple[int, float], ...] = ()
    """A reported load, and the time that a rank needed for it. No rule of the protocol depends on this."""
    samples: tuple[Sample, ...] = ()
    """The answers to `StepPlan.samples`."""
    nan_blocks: tuple[tuple[int, int], ...] = ()
    """A save in which a rank has found NaN, and the position of that block."""
    problems: tuple[RankProblems, ...] = ()
    """Only of the ranks whose problems have changed. No rule of the protocol depends on this."""
    packed_shares: tuple[tuple[int, float], ...] = ()
    """A rank, and the stored size of its objects as a share of their plain size. Only if that has changed."""
    suspect_saves: tuple[tuple[int, tuple[int, ...]], ...] = ()
    """A save that a rank has dropped, and the positions of its suspect blocks."""

    @classmethod
    def of(
        cls,
        reports: Iterable[Report],
        copied: Iterable[Copied],
        dead_kinds: frozenset[Kind] = frozenset(),
        abandoned: Iterable[Abandoned] = (),
        load_seconds: Iterable[tuple[int, float]] = (),
        samples: Iterable[Sample] = (),
        nan_blocks: Iterable[tuple[int, int]] = (),
        problems: Iterable[RankProblems] = (),
        packed_shares: Iterable[tuple[int, float]] = (),
        suspect_saves: Iterable[tuple[int, tuple[int, ...]]] = (),
    ) -> "LedgerWorkerMetadata":
        """What one rank has to say after a step."""
        said = defaultdict[tuple[int, Result, tuple[int, ...]], list[int]](list)
        copies = defaultdict[int, list[int]](list)
        for report in reports:
            for rank in report.ranks:
                said[rank, report.result, report.bad].append(report.job_id)
        for word in copied:
            for rank in word.ranks:
                copies[rank].append(word.job_id)
        return cls(
            tuple((*key, tuple(jobs)) for key, jobs in said.items()),
            tuple((r, tuple(j)) for r, j in copies.items()),
            dead_kinds,
            tuple(abandoned),
            tuple(load_seconds),
            tuple(samples),
            tuple(nan_blocks),
            tuple(problems),
            tuple(packed_shares),
            tuple(suspect_saves),
        )

    def aggregate(self, other: KVConnectorWorkerMetadata) -> KVConnectorWorkerMetadata:
        """What both sides say. A new object: the aggregator may hand over rank 0's own.

        Raises:
            ProtocolError: `other` is another connector's.
        """
        if not isinstance(other, LedgerWorkerMetadata):
            raise ProtocolError(f"cannot aggregate with {type(other).__name__}", action="ApplyReport")
        return LedgerWorkerMetadata(
            self.said + other.said,
            self.copies + other.copies,
            self.dead_kinds | other.dead_kinds,
            self.abandoned + other.abandoned,
            self.load_seconds + other.load_seconds,
            self.samples + other.samples,
            self.nan_blocks + other.nan_blocks,
            self.problems + other.problems,
            self.packed_shares + other.packed_shares,
            self.suspect_saves + other.suspect_saves,
        )

    def reports(self) -> list[Report]:
        """One for each job and what is said of it, with all ranks that say so."""
        ranks = defaultdict[tuple[int, Result, tuple[int, ...]], list[int]](list)
        for rank, result, bad, jobs in self.said:
            for job_id in jobs:
                ranks[job_id, result, bad].append(rank)
        return [Report(job_id=j, ranks=tuple(r), result=result, bad=bad) for (j, result, bad), r in ranks.items()]

    def copied(self) -> list[Copied]:
        """One for each job, with all ranks that have copied it."""
        ranks = defaultdict[int, list[int]](list)
        for rank, jobs in self.copies:
            for job_id in jobs:
                ranks[job_id].append(rank)
        return [Copied(job_id=j, ranks=tuple(r)) for j, r in ranks.items()]

# ruff: noqa: SLF001 - a twin changes the inside of kvledger
"""Mistakes around abandoned loads, as patches on kvledger."""

from collections.abc import Callable, Iterator
from typing import Any

from conformance.refinement.twins.patching import Patch, Swap, named_patch
from kvledger.protocol import Abandoned, Job, Ledger, RankLedger, Released, Report
from kvledger.protocol.ledger import OpenJob
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.side import RankSide

ABANDONED_PATCHES: dict[str, Patch] = {}


def _after(owner: type, name: str, mistake: Callable[..., object]) -> Swap:
    """The method does its work, and then makes a mistake with the same arguments."""
    right = getattr(owner, name)

    def wrong(*arguments: Any) -> Any:
        answer = right(*arguments)
        mistake(*arguments)
        return answer

    return owner, name, wrong


@named_patch(ABANDONED_PATCHES, "abandoned-not-reserved")
def abandoned_not_reserved() -> Iterator[Swap]:
    """The request is told at once, and nobody keeps the targets."""
    yield SchedulerSide, "_reserve", lambda _self, _word: None


@named_patch(ABANDONED_PATCHES, "reserved-if-all-abandon")
def reserved_if_all_abandon() -> Iterator[Swap]:
    """The targets are reserved only if every rank abandons the load."""
    apply = Ledger.apply_abandoned
    yield Ledger, "apply_abandoned", lambda self, word: apply(self, word) if set(word.ranks) == self._ranks else None


@named_patch(ABANDONED_PATCHES, "reserved-per-rank")
def reserved_per_rank() -> Iterator[Swap]:
    """Each rank that abandons the load adds a reference."""

    def pin_again(side: SchedulerSide, word: Abandoned) -> None:
        entry = side._ledger._open[word.job_id]
        if len(entry.abandoned) > 1:
            side.blocks.pin([entry.job], whole=False)

    yield _after(SchedulerSide, "_reserve", pin_again)


@named_patch(ABANDONED_PATCHES, "reserved-until-first-report")
def reserved_until_first_report() -> Iterator[Swap]:
    """The report of a healthy rank ends the reservation."""

    def release(ledger: Ledger, report: Report, _now: float) -> None:
        entry = ledger._open.get(report.job_id)
        if entry is not None and entry.abandoned:
            ledger._released.append(Released(job_id=report.job_id, block_ids=entry.job.block_ids))

    yield _after(Ledger, "apply_report", release)


@named_patch(ABANDONED_PATCHES, "reserved-for-ever")
def reserved_for_ever() -> Iterator[Swap]:
    """Only stores give references back."""

    def keep(ledger: Ledger, entry: OpenJob, _now: float) -> None:
        if entry.abandoned:
            ledger._released.pop()

    yield _after(Ledger, "_settle", keep)


@named_patch(ABANDONED_PATCHES, "abandoned-hit-not-failed")
def abandoned_hit_not_failed() -> Iterator[Swap]:
    """The request is offered its hit again."""
    yield _after(Ledger, "apply_abandoned", lambda ledger, _word: ledger._failed_hits.clear())


@named_patch(ABANDONED_PATCHES, "waits-for-reserved")
def waits_for_reserved() -> Iterator[Swap]:
    """vLLM is told to wait for reserved blocks."""
    pending = Ledger.has_pending_frees
    yield Ledger, "has_pending_frees", lambda self, *arguments: self.reserved > 0 or pending(self, *arguments)


@named_patch(ABANDONED_PATCHES, "idle-with-reserved")
def idle_with_reserved() -> Iterator[Swap]:
    """An abandoned load does not keep the engine stepping."""
    yield Ledger, "has_open_jobs", lambda self: any(not entry.abandoned for entry in self._open.values())


@named_patch(ABANDONED_PATCHES, "abandoned-by-block")
def abandoned_by_block() -> Iterator[Swap]:
    """The rank names bad blocks instead of the request."""

    def name_blocks(side: RankSide, job: Job) -> None:
        side._results.failed_loads.clear()
        side._results.bad_blocks.update(job.block_ids)

    yield _after(RankSide, "_tell_abandoned", name_blocks)


@named_patch(ABANDONED_PATCHES, "abandoned-without-failure")
def abandoned_without_failure() -> Iterator[Swap]:
    """The rank tells vLLM that the load has finished, but not that it has failed."""
    yield _after(RankSide, "_tell_abandoned", lambda side, _job: side._results.failed_loads.clear())


@named_patch(ABANDONED_PATCHES, "abandoned-answered-twice")
def abandoned_answered_twice() -> Iterator[Swap]:
    """The report of an abandoned load names the request again."""
    yield _after(RankSide, "_tell_abandoned", lambda side, job: side._loads.update({job.job_id: (job, 0.0)}))


@named_patch(ABANDONED_PATCHES, "request-waits-for-quarantine")
def request_waits_for_quarantine() -> Iterator[Swap]:
    """The request hears of its failed load only with the report."""
    yield RankLedger, "abandon", lambda _self, _job_id: False

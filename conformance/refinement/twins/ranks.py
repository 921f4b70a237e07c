"""Bugs of the ranks: when bytes move, what a rank reports, and what it makes of a transfer that went wrong."""

from collections.abc import Iterator
from typing import Any

from conformance.refinement.adapter import LedgerAdapter
from conformance.refinement.twins.patching import Patch, Swap, named_patch
from conformance.refinement.world import State
from kvledger.mooncake import native
from kvledger.protocol import Job, Kind, Ledger, RankLedger, Report, Result
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.side import RankSide, StepResults
from kvledger.worker.transfer.batch import JobRun
from kvledger.worker.transfer.load.loads import StagedLoad
from kvledger.worker.transfer.locked_ledger import LockedRankLedger

RANK_PATCHES: dict[str, Patch] = {}


def _lose(self: RankLedger, job_id: int) -> None:
    """The rank forgets the job, without a report."""
    for jobs in (self._jobs, self._begun, *self._queued.values()):
        jobs.pop(job_id, None)


def _start_without_verdict(self: RankSide) -> None:
    self._ledger.apply_verdicts(confirmed=self._unreported, refused=())


# -- reports ----------------------------------------------------------------


@named_patch(RANK_PATCHES, "rank-reports-twice")
def rank_reports_twice() -> Iterator[Swap]:
    """Reports stay with the rank when they are handed out."""
    yield RankLedger, "take_reports", lambda self: list(self._reports)


@named_patch(RANK_PATCHES, "poll-reports-twice")
def poll_reports_twice() -> Iterator[Swap]:
    """Reports stay with the rank in a poll only. The rank cannot tell a poll from a step, so the adapter does."""
    poll = LedgerAdapter.do_Poll

    def poll_and_keep(self: LedgerAdapter, before: State, after: State) -> None:
        with rank_reports_twice():
            poll(self, before, after)

    yield LedgerAdapter, "do_Poll", poll_and_keep


@named_patch(RANK_PATCHES, "raise-before-try")
def raise_before_try() -> Iterator[Swap]:
    """A job whose start raises is gone from the rank, without a report."""
    start = RankLedger.start

    def start_and_lose(self: RankLedger, kind: Kind, now: float) -> Job | None:
        job = start(self, kind, now)
        if job is not None:
            _lose(self, job.job_id)
            self._retired[job.job_id] = None
        return job

    yield RankLedger, "start", start_and_lose


# -- bytes ------------------------------------------------------------------


@named_patch(RANK_PATCHES, "release-on-timeout")
def release_on_timeout() -> Iterator[Swap]:
    """A transfer call that timed out is reported while its bytes may still move."""

    def quarantine(self: LockedRankLedger, job_id: int, bad: tuple[int, ...]) -> bool:
        return self.finish(job_id, Result.INDETERMINATE, bad)

    yield LockedRankLedger, "quarantine", quarantine


RANK_PATCHES["late-get-after-report"] = RANK_PATCHES["release-on-timeout"]


@named_patch(RANK_PATCHES, "over-when-the-call-gives-up")
def over_when_the_call_gives_up() -> Iterator[Swap]:
    """A job counts as over as soon as its call gives up, whatever its bytes do."""
    expire = RankLedger.expire

    def expire_now(self: RankLedger, now: float) -> list[int]:
        for entry in self._jobs.values():
            entry.until = now
        return expire(self, now)

    yield RankLedger, "expire", expire_now


@named_patch(RANK_PATCHES, "slot-not-quarantined")
def slot_not_quarantined() -> Iterator[Swap]:
    """A staging slot goes back although a late transfer may still touch it."""
    yield StagingArea, "quarantine", StagingArea.give_back


@named_patch(RANK_PATCHES, "store-when-told")
def store_when_told() -> Iterator[Swap]:
    """The transfer thread waits neither for the forward that computes the block, nor for the verdict."""
    start = RankSide.start_loads

    def start_all(self: RankSide) -> None:
        start(self)
        self._accept(Kind.STORE)
        _start_without_verdict(self)

    bind = RankSide.bind

    def bind_and_start(self: RankSide, plan: Any) -> None:
        bind(self, plan)
        self._accept(Kind.STORE)
        _start_without_verdict(self)

    yield RankSide, "start_loads", start_all
    yield RankSide, "bind", bind_and_start


@named_patch(RANK_PATCHES, "publish-after-failed-forward")
def publish_after_failed_forward() -> Iterator[Swap]:
    """The saves of a step whose forward raised start all the same, without a verdict."""
    submit = RankSide.submit_saves

    def submit_anyway(self: RankSide, *, forward_failed: bool) -> None:
        of_step = list(self._unsubmitted)
        submit(self, forward_failed=False)
        if forward_failed:
            self._ledger.apply_verdicts(confirmed=of_step, refused=())

    yield RankSide, "submit_saves", submit_anyway


@named_patch(RANK_PATCHES, "short-list-believed")
def short_list_believed() -> Iterator[Swap]:
    """A result list that is too short counts as success for the entries that are missing."""

    success = {"exists": 1, "put": 0, "get": 64}

    def padded(faults: object, operation: str, answer: Any, keys: int, *, highest: int | None = None) -> list[int]:
        del faults, highest
        return [*(answer or ()), *[success[operation]] * keys][:keys]

    yield native, "one_per_key", padded


# -- loads ------------------------------------------------------------------


@named_patch(RANK_PATCHES, "unloaded-reported-good")
def unloaded_reported_good() -> Iterator[Swap]:
    """A load starts at another block on each rank; of one that fails only the failed group is reported."""

    def move(self: StagedLoad, run: JobRun) -> None:
        (group,) = self.context.objects.object_groups(run.job)
        positions = list(group.positions)
        turn = self.context.objects.rank % len(positions)
        failed, of_piece = set[int](), set(run.outcome.unproven)
        for position in positions[turn:] + positions[:turn]:
            if not failed:
                run.outcome.unproven.add(position)
                with self._slot(run, 1) as slot:
                    self._move_batch(run, group, [position], slot)
                failed = run.outcome.unproven & of_piece & {position}
        run.outcome.unproven = failed

    yield StagedLoad, "_move", move


@named_patch(RANK_PATCHES, "lost-load-completion")
def lost_load_completion() -> Iterator[Swap]:
    """A job that failed is not reported, store or load."""
    finish = RankLedger.finish

    def finish_well(self: RankLedger, job_id: int, result: Any, bad: tuple[int, ...] = ()) -> bool:
        if not bad:
            return finish(self, job_id, result, bad)
        _lose(self, job_id)
        self._retired[job_id] = None
        return True

    yield RankLedger, "finish", finish_well


RANK_PATCHES["no-report-on-failure"] = RANK_PATCHES["lost-load-completion"]


@named_patch(RANK_PATCHES, "failed-load-of-one-rank-lost")
def failed_load_of_one_rank_lost() -> Iterator[Swap]:
    """Of several ranks' reports of a load only the last one's bad blocks count, on the way to core as in the ledger."""
    apply, collect = Ledger.apply_report, RankSide.collect

    def apply_report(self: Ledger, report: Report, now: float) -> Any:
        entry = self._open.get(report.job_id)
        if entry is not None:
            entry.bad = frozenset()
            entry.result = Result.DONE
        return apply(self, report, now)

    def but_the_first(self: RankSide) -> StepResults:
        results = collect(self)
        if self._rank == 0:
            results.bad_blocks.clear()
        return results

    yield Ledger, "apply_report", apply_report
    yield RankSide, "collect", but_the_first


@named_patch(RANK_PATCHES, "abort-frees-target")
def abort_frees_target() -> Iterator[Swap]:
    """An aborted request's load is reported at once, though its bytes may still arrive."""
    cancel = RankLedger.cancel

    def cancel_running(self: RankLedger, job_id: int) -> bool:
        entry = self._jobs.get(job_id)
        if entry is not None and entry.life.value == "running":
            entry.guarded = False
            return self.give_up(job_id)
        return cancel(self, job_id)

    yield RankLedger, "cancel", cancel_running


@named_patch(RANK_PATCHES, "aborted-load-never-freed")
def aborted_load_never_freed() -> Iterator[Swap]:
    """A queued load whose request was aborted is dropped without a report."""

    def forget(self: RankLedger, job_id: int) -> bool:
        entry = self._jobs.get(job_id)
        if entry is None or entry.life.value != "queued":
            return False
        _lose(self, job_id)
        return True

    yield RankLedger, "cancel", forget

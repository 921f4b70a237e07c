# ruff: noqa: SLF001 - reaches into kvledger's private names on purpose
"""Bugs of the scheduler side: whom a report counts for, what is pinned, what is stored, what core is told."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from conformance.refinement.twins.patching import Patch, Swap, named_patch
from kvledger.protocol import Job, Kind, Ledger, Released, Report, Result, Settled
from kvledger.protocol.ledger import OpenJob
from kvledger.protocol.pins import PinTable
from kvledger.protocol.selection import Selection
from kvledger.protocol.tracker import Tracker
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.lookup.rechecks import Rechecks
from kvledger.scheduler.request_state import Admission
from kvledger.scheduler.saves import Saves
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.fence import Fence
from kvledger.worker.side import RankSide, StepResults
from kvledger.worker.transfer.base import Transfer

SCHEDULER_PATCHES: dict[str, Patch] = {}


# -- references -------------------------------------------------------------


def _pins_only(part: slice) -> Iterator[Swap]:
    """References and pin table hold only a part of the blocks that a job reads."""
    pin = PinTable.pin

    def pin_part(self: PinTable, job_id: int, block_ids: tuple[int, ...]) -> None:
        pin(self, job_id, block_ids[part])

    def touch(self: Blocks, jobs: Sequence[Job], **_whole: bool) -> None:
        self.pool.touch([self.pool.blocks[b] for job in jobs for b in job.block_ids[part]])

    yield PinTable, "pin", pin_part
    yield Blocks, "pin", touch


@named_patch(SCHEDULER_PATCHES, "no-pins")
def no_pins() -> Iterator[Swap]:
    """A store job holds no reference, and the ledger knows of none."""
    yield from _pins_only(slice(0, 0))


SCHEDULER_PATCHES["no-pins-poison"] = SCHEDULER_PATCHES["no-pins"]


@named_patch(SCHEDULER_PATCHES, "tail-not-pinned")
def tail_not_pinned() -> Iterator[Swap]:
    """The last block of a job is not pinned."""
    yield from _pins_only(slice(0, -1))


@named_patch(SCHEDULER_PATCHES, "release-on-success-only")
def release_on_success_only() -> Iterator[Swap]:
    """References go back only for a job without a failed block."""
    release = Ledger._end_reading

    def end_reading(self: Ledger, entry: OpenJob, ranks: Sequence[int]) -> None:
        release(self, entry, ranks)
        if entry.bad:
            self._released = [r for r in self._released if r.job_id != entry.job.job_id]

    yield Ledger, "_end_reading", end_reading


def _at_abort(kind: Kind, mistake: Callable[[SchedulerSide, OpenJob], None]) -> Iterator[Swap]:
    """The end of a request does something to the request's open jobs of one kind."""
    finished = SchedulerSide.finished

    def finish(self: SchedulerSide, request: Any) -> None:
        finished(self, request)
        for entry in list(self._ledger._open.values()):
            if entry.request_id == request.request_id and entry.job.kind is kind:
                mistake(self, entry)

    yield SchedulerSide, "finished", finish


@named_patch(SCHEDULER_PATCHES, "abort-in-step-unpins")
def abort_in_step_unpins() -> Iterator[Swap]:
    """An abort gives the pins of the request's stores back."""

    def unpin(side: SchedulerSide, entry: OpenJob) -> None:
        job_id, pins = entry.job.job_id, side._ledger._pins
        if entry.reading:
            side.blocks.release([Released(job_id=job_id, block_ids=pins.unpin(job_id))])
            pins.pin(job_id, ())

    yield from _at_abort(Kind.STORE, unpin)


@named_patch(SCHEDULER_PATCHES, "abort-in-step-forgets-load")
def abort_in_step_forgets_load() -> Iterator[Swap]:
    """An abort closes the request's load, which the ranks will still report."""

    def forget(side: SchedulerSide, entry: OpenJob) -> None:
        del side._ledger._open[entry.job.job_id]

    yield from _at_abort(Kind.LOAD, forget)


@named_patch(SCHEDULER_PATCHES, "unbounded-pins")
def unbounded_pins() -> Iterator[Swap]:
    """No budget: when the store stops answering, pins keep the pool from every request."""
    make = PinTable.__init__

    def init(self: PinTable, max_blocks: int) -> None:
        make(self, max_blocks + 10_000)

    yield PinTable, "__init__", init


@named_patch(SCHEDULER_PATCHES, "null-block-stored")
def null_block_stored() -> Iterator[Swap]:
    """In place of a block that core has given back the null block is stored."""
    redundant = Selection._redundant

    def look(self: Selection, _block_id: int, h: bytes) -> Any:
        return redundant(self, -1, h)

    yield Selection, "_redundant", look


# -- reports ----------------------------------------------------------------


@named_patch(SCHEDULER_PATCHES, "count-per-request")
def count_per_request() -> Iterator[Swap]:
    """As many reports as there are ranks, of any jobs of a request id, complete all its jobs."""

    def apply_reports(self: SchedulerSide, reports: list[Report], *_words: object) -> None:
        ledger, now = self._ledger, self._clock()
        for report in reports:
            entry = ledger._open.get(report.job_id)
            if entry is not None:
                entry.waiting = entry.waiting.difference(report.ranks)
                entry.result = max(entry.result, report.result)
                entry.bad = entry.bad.union(report.bad)
        heard: dict[str, int] = {}
        for entry in ledger._open.values():
            heard[entry.request_id] = heard.get(entry.request_id, 0) + len(ledger._ranks - entry.waiting)
        for entry in list(ledger._open.values()):
            if heard[entry.request_id] >= len(ledger._ranks):
                ledger._end_reading(entry, [*entry.reading])
                self._settle(ledger._settle(entry, now))
        self.blocks.release(self._take_released())

    yield SchedulerSide, "apply_reports", apply_reports


@named_patch(SCHEDULER_PATCHES, "late-report-to-new-job")
def late_report_to_new_job() -> Iterator[Swap]:
    """A report counts for the latest job of its request id, which so appears to be over, and well."""
    apply = Ledger.apply_report

    def apply_report(self: Ledger, report: Report, now: float) -> Any:
        entry = self._open.get(report.job_id)
        latest = max((j for j, e in self._open.items() if entry and e.request_id == entry.request_id), default=None)
        if latest is None or not self._open[latest].waiting.issuperset(report.ranks):
            return None
        return apply(self, Report(job_id=latest, ranks=report.ranks, result=Result.DONE), now)

    yield Ledger, "apply_report", apply_report


@named_patch(SCHEDULER_PATCHES, "release-at-first-rank")
def release_at_first_rank() -> Iterator[Swap]:
    """A job is over when the first rank has reported; what comes later is swallowed."""
    apply = Ledger.apply_report

    def apply_report(self: Ledger, report: Report, now: float) -> Any:
        entry = self._open.get(report.job_id)
        if entry is None:
            return None
        entry.waiting = frozenset(report.ranks)
        entry.reading &= entry.waiting
        return apply(self, report, now)

    yield Ledger, "apply_report", apply_report


def _released_when(over: Callable[[OpenJob], bool]) -> Iterator[Swap]:
    """Pins are released by another rule."""

    def end_reading(self: Ledger, entry: OpenJob, ranks: Sequence[int]) -> None:
        entry.reading = entry.reading.difference(ranks)
        job_id = entry.job.job_id
        if over(entry) and self._pins.held(job_id):
            self._released.append(Released(job_id=job_id, block_ids=self._pins.unpin(job_id)))

    yield Ledger, "_end_reading", end_reading


@named_patch(SCHEDULER_PATCHES, "release-when-first-copied")
def release_when_first_copied() -> Iterator[Swap]:
    """Pins are released when the first rank has copied the blocks."""
    yield from _released_when(lambda _entry: True)


@named_patch(SCHEDULER_PATCHES, "staged-pins-until-stored")
def staged_pins_until_stored() -> Iterator[Swap]:
    """Pins stay until the store has answered, though the blocks are copied."""
    yield from _released_when(lambda entry: not entry.waiting)


@named_patch(SCHEDULER_PATCHES, "released-at-copy-and-report")
def released_at_copy_and_report() -> Iterator[Swap]:
    """A job's references go back when it is copied, and once more when it is over."""
    settle = Ledger._settle

    def end_reading(self: Ledger, entry: OpenJob, ranks: Sequence[int]) -> None:
        if entry.reading and entry.reading <= {*ranks}:
            held = self._pins.held(entry.job.job_id)
            self._released.append(Released(job_id=entry.job.job_id, block_ids=held))
        entry.reading = entry.reading.difference(ranks)

    def settled(self: Ledger, entry: OpenJob, now: float) -> Settled:
        if entry.job.kind is Kind.STORE:
            blocks = self._pins.unpin(entry.job.job_id)
            self._released.append(Released(job_id=entry.job.job_id, block_ids=blocks))
        return settle(self, entry, now)

    yield Ledger, "_end_reading", end_reading
    yield Ledger, "_settle", settled


@named_patch(SCHEDULER_PATCHES, "report-counted-twice")
def report_counted_twice() -> Iterator[Swap]:
    """A report that comes a second time, with the next step, counts for a rank that has not reported."""
    collect, said, apply = RankSide.collect, WeakKeyDictionary[RankSide, list[Report]](), Ledger.apply_report

    def with_the_last_reports(self: RankSide) -> StepResults:
        results = collect(self)
        last = said.get(self, [])
        said[self] = results.reports
        results.reports = [*results.reports, *last]
        return results

    def apply_report(self: Ledger, report: Report, now: float) -> Any:
        entry = self._open.get(report.job_id)
        if entry is not None:
            for rank in report.ranks:
                if rank not in entry.waiting:
                    entry.waiting = entry.waiting - {min(entry.waiting)} | {rank}
                    if entry.reading:
                        entry.reading = entry.reading - {min(entry.reading)} | {rank}
        return apply(self, report, now)

    yield RankSide, "has_work", lambda _: True  # the repeated report may be all that a step has to tell
    yield RankSide, "collect", with_the_last_reports
    yield Ledger, "apply_report", apply_report


# -- emission ---------------------------------------------------------------


@named_patch(SCHEDULER_PATCHES, "old-retry-in-new-table")
def old_retry_in_new_table() -> Iterator[Swap]:
    """Failed blocks of an older generation go to the tracker of the one that follows."""
    settled = Ledger._store_settled

    def store_settled(self: Ledger, entry: Any, current: Tracker | None, now: float) -> None:
        settled(self, entry, current or self._trackers.get(entry.request_id), now)

    yield Ledger, "_store_settled", store_settled


@named_patch(SCHEDULER_PATCHES, "failure-not-retried")
def failure_not_retried() -> Iterator[Swap]:
    """A block whose store failed is never tried again."""
    yield Selection, "retry_later", lambda _self, _tracker, _index, _now, **_: None


@named_patch(SCHEDULER_PATCHES, "outage-uses-up-attempts")
def outage_uses_up_attempts() -> Iterator[Swap]:
    """What was not tried because the store was away counts as an attempt."""
    later = Selection.retry_later
    yield Selection, "retry_later", lambda self, tracker, index, now, **_: later(self, tracker, index, now, tried=True)


@named_patch(SCHEDULER_PATCHES, "resume-deletes-tracker")
def resume_deletes_tracker() -> Iterator[Swap]:
    """A request resumed in the step that lists it as preempted loses its new tracker, and its load."""
    build = SchedulerSide.build_step

    def build_step(self: SchedulerSide, output: Any) -> Any:
        for request_id in output.preempted_req_ids or ():
            if admission := self._admissions.get(request_id):
                self._end_generation(admission, "preempted")
        return build(self, output)

    emit = SchedulerSide._emit_loads

    def emit_loads(self: SchedulerSide, now: float) -> Any:
        self._accepted = [a for a in self._accepted if self._ledger.generation(a.request.request_id) is not None]
        return emit(self, now)

    yield SchedulerSide, "build_step", build_step
    yield SchedulerSide, "_emit_loads", emit_loads


@named_patch(SCHEDULER_PATCHES, "store-partial-blocks")
def store_partial_blocks() -> Iterator[Swap]:
    """A block counts as full though part of it is not computed yet."""

    def storable(self: Saves, admission: Admission, num_scheduled: int, _most: int) -> int:
        admission.note_step(num_scheduled)
        request = admission.request
        tokens: int = min(request.num_computed_tokens + num_scheduled, request.num_prompt_tokens)
        return min(self.plan.begun(tokens), len(request.block_hashes))

    yield Saves, "_storable", storable


@named_patch(SCHEDULER_PATCHES, "sibling-noticed-late")
def sibling_noticed_late() -> Iterator[Swap]:
    """That another connector loads within a step is noticed when the step's stores have been emitted."""
    build = SchedulerSide.build_step

    def build_step(self: SchedulerSide, output: Any) -> Any:
        seen, output.has_sync_kv_loads = output.has_sync_kv_loads, False
        step = build(self, output)
        output.has_sync_kv_loads = seen
        if seen:
            self._ledger.sibling_loads()
        return step

    yield SchedulerSide, "build_step", build_step


@named_patch(SCHEDULER_PATCHES, "sibling-noticed-once")
def sibling_noticed_once() -> Iterator[Swap]:
    """Only the step in which another connector loads stores nothing."""
    build = SchedulerSide.build_step

    def build_step(self: SchedulerSide, output: Any) -> Any:
        before = self._ledger.mute
        step = build(self, output)
        self._ledger._mute = before
        return step

    yield SchedulerSide, "build_step", build_step


@named_patch(SCHEDULER_PATCHES, "sibling-believed-after-its-step")
def sibling_believed_after_its_step() -> Iterator[Swap]:
    """The engine stores again with the output of the step in which another connector has loaded."""
    apply = SchedulerSide.apply_reports

    def apply_reports(self: SchedulerSide, *said: Any) -> None:
        apply(self, *said)
        self._ledger._mute = False

    yield SchedulerSide, "apply_reports", apply_reports


@named_patch(SCHEDULER_PATCHES, "load-job-not-sent")
def load_job_not_sent() -> Iterator[Swap]:
    """A step without tokens goes to the ranks without the jobs that were emitted for it."""
    build = SchedulerSide.build_step

    def build_step(self: SchedulerSide, output: Any) -> Any:
        step = build(self, output)
        return step if output.num_scheduled_tokens else replace(step, jobs=())

    yield SchedulerSide, "build_step", build_step


@named_patch(SCHEDULER_PATCHES, "load-over-a-hit")
def load_over_a_hit() -> Iterator[Swap]:
    """A load begins with the request's first block, also if that was hit in the prefix cache."""
    admitted = SchedulerSide.admitted

    def admitted_from_the_first(self: SchedulerSide, request: Any, external: int) -> None:
        admitted(self, request, external)
        if external:
            load = self._accepted.pop()
            end = load.indices[-1] + 1
            names, blocks = (self._saves.names.of(request) or ())[:end], self.blocks.table(request.request_id)[:end]
            self._accepted.append(load._replace(indices=range(end), blocks=blocks, names=names))

    yield SchedulerSide, "admitted", admitted_from_the_first


@named_patch(SCHEDULER_PATCHES, "hit-offered-again")
def hit_offered_again() -> Iterator[Swap]:
    """A load that failed is offered again to the same request."""
    yield Ledger, "may_hit", lambda _self, _request_id: True


@named_patch(SCHEDULER_PATCHES, "reset-keeps-keys")
def reset_keeps_keys() -> Iterator[Swap]:
    """After a reset with new weights the keys are the same, and so are the objects."""
    reset = Ledger.reset
    yield Ledger, "reset", lambda self, _epoch, **how: reset(self, self._epoch, **how)


@named_patch(SCHEDULER_PATCHES, "mute-for-ever")
def mute_for_ever() -> Iterator[Swap]:
    """After one refused reset the engine never stores again."""
    reset = Ledger.reset
    yield Ledger, "reset", lambda self, epoch, *, refused=False: reset(self, epoch, refused=refused or self._mute)


@named_patch(SCHEDULER_PATCHES, "stores-after-refused-reset")
def stores_after_refused_reset() -> Iterator[Swap]:
    """After a reset that core refuses a new epoch is drawn, and what core has kept is stored under it."""

    def although_mute(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Ledger, *given: Any, **named: Any) -> Any:
            mute, self._mute = self._mute, False
            try:
                return function(self, *given, **named)
            finally:
                self._mute = mute

        return call

    yield Ledger, "wants_store", although_mute(Ledger.wants_store)
    yield Ledger, "emit_store", although_mute(Ledger.emit_store)


@named_patch(SCHEDULER_PATCHES, "failed-block-believed-stored")
def failed_block_believed_stored() -> Iterator[Swap]:
    """Every block of a store that is over counts as stored."""
    settled = Ledger._store_settled

    def store_settled(self: Ledger, entry: OpenJob, current: Tracker | None, now: float) -> None:
        settled(self, entry, current, now)
        if entry.job.epoch == self._epoch:
            self._selection.known.add(entry.job.hashes)

    yield Ledger, "_store_settled", store_settled


@named_patch(SCHEDULER_PATCHES, "older-epochs-count")
def older_epochs_count() -> Iterator[Swap]:
    """What was stored under the keys of before a reset counts as stored under those of after it."""

    def note_known(self: Ledger, entry: OpenJob) -> None:
        self._selection.known.add([h for p, h in enumerate(entry.job.hashes) if p not in entry.bad])

    yield Ledger, "_note_known", note_known


@named_patch(SCHEDULER_PATCHES, "nothing-hit")
def nothing_hit() -> Iterator[Swap]:
    """Every lookup is a miss."""
    yield Ledger, "may_hit", lambda _self, _request_id: False


@named_patch(SCHEDULER_PATCHES, "only-first-miss-forgotten")
def only_first_miss_forgotten() -> Iterator[Swap]:
    """Of an evicted prefix only the first block counts as missing."""
    forget = Ledger.forget_known
    yield Ledger, "forget_known", lambda self, hashes: forget(self, hashes[:1])


@named_patch(SCHEDULER_PATCHES, "miss-not-forgotten")
def miss_not_forgotten() -> Iterator[Swap]:
    """What counts as stored counts as stored for ever."""
    yield Ledger, "forget_known", lambda _self, _hashes: None


@named_patch(SCHEDULER_PATCHES, "local-prefix-trusted")
def local_prefix_trusted() -> Iterator[Swap]:
    """Nobody asks the store for what vLLM has in its own cache."""
    yield Rechecks, "gone", lambda _self, _names: None


@named_patch(SCHEDULER_PATCHES, "failed-hit-outlives-request")
def failed_hit_outlives_request() -> Iterator[Swap]:
    """That a hit failed is remembered for the request id."""
    yield Ledger, "end_request", lambda _self, _request_id: None


# -- what the scheduler asks ------------------------------------------------


@named_patch(SCHEDULER_PATCHES, "quiesce-with-pins")
def quiesce_with_pins() -> Iterator[Swap]:
    """The connector says it has no push work while jobs are out."""
    yield SchedulerSide, "has_open_jobs", lambda _self: False


@named_patch(SCHEDULER_PATCHES, "push-work-for-ever")
def push_work_for_ever() -> Iterator[Swap]:
    """The connector always says it has push work."""
    yield SchedulerSide, "has_open_jobs", lambda _self: True


@named_patch(SCHEDULER_PATCHES, "waits-for-nothing")
def waits_for_nothing() -> Iterator[Swap]:
    """has_pending_block_frees is true though no report can free a block: core neither preempts nor proceeds."""
    yield SchedulerSide, "has_pending_block_frees", lambda _self: True


# -- two steps in flight ----------------------------------------------------


@named_patch(SCHEDULER_PATCHES, "load-under-running-step")
def load_under_running_step() -> Iterator[Swap]:
    """No load waits for the steps before it. In a producer, such a step may still write the load's target."""
    run = Transfer.run

    def unordered(self: Transfer, job: Job, fence: Fence) -> None:
        run(self, job, fence if job.kind is Kind.STORE else Fence(None))

    yield Transfer, "run", unordered

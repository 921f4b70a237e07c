"""The scheduler side's half of the protocol: its account of jobs, pins and generations.

A copy takes time, and vLLM preempts requests and reuses their blocks and ids meanwhile. So the ledger alone decides
when a block may be released. It keeps these rules:

- Job ids only grow.
- A job is *settled* when every rank has reported it exactly once.
- A save's pins are released when no rank reads its blocks any more, and not before.
- The result of a job from an earlier generation of a request does not change the current generation.

This module has no clock and no vLLM object: callers pass in ids and the time, and get back jobs and released blocks.
The code and the model call a save a *store*. A docstring that begins with a name like `EmitStore` implements that
action of the TLA+ model: `BeginGeneration`, `EndGeneration`, `EmitLoad`, `EmitStore`, `ApplyCopied`, `ApplyAbandoned`,
`ApplyReport`, `SiblingLoads` and `Reset`.

The model's variables `ledger` and `job` are `OpenJob` here, and settled jobs are forgotten. `tracker` is `Tracker`,
`hitFailed` is `Ledger._failed_hits`, and `knownStored` is in `Selection`.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec import Struct

from kvledger.errors import ProtocolError
from kvledger.protocol.jobs import Abandoned, Copied, Job, Kind, Report, Result
from kvledger.protocol.pins import PinSnapshot, PinTable
from kvledger.protocol.selection import Decline, Selection
from kvledger.protocol.tracker import Load, Tracker
from kvledger.protocol.views import LedgerView, OpenJobView, TrackerView

RETIRED_REMEMBERED = 4096
_EMPTY = frozenset[int]()

ReadBlocks = Callable[[int], tuple[Sequence[int], Sequence[bytes]] | None]
"""Takes the index of a request's first new block, and returns its block table and block names. None if it may save nothing."""


class OpenJob(Struct, gc=False):
    """The ledger's entry for a job that some rank has yet to report.

    `indices[i]` is the index, within the request, of the job's block at position i. `waiting` has the ranks that owe a
    report. The sets are frozen, so that all new jobs can share them.
    """

    job: Job
    request_id: str
    indices: Sequence[int]
    waiting: frozenset[int]
    reading: frozenset[int]
    """Ranks that may still read the blocks of a save."""
    result: Result = Result.DONE
    bad: frozenset[int] = _EMPTY
    abandoned: frozenset[int] = _EMPTY
    """Ranks that have abandoned a load. If there is such a rank, the job holds a reference on each target."""


class Emission(Struct, frozen=True, gc=False):
    """The result of `Ledger.offer`: the new save job, if there is one, and whether the request has more to save."""

    through: bool
    """True if nothing is left to save, unless a job fails later."""
    changed: bool = False
    """The frontier or the retries have changed, as they do with every job."""
    job: Job | None = None
    indices: Sequence[int] = ()
    table: Sequence[int] = ()


class Settled(Struct, frozen=True, gc=False):
    """The outcome of a job, once every rank has reported it or the first rank has abandoned it.

    `bad` has the positions in the job whose blocks are not known to be saved or loaded.
    """

    job: Job
    request_id: str
    result: Result
    bad: tuple[int, ...]
    current: bool
    """Whether the job's generation is still the request's current one."""
    abandoned: bool = False
    """Whether this is the end of a load whose failure `apply_abandoned` has returned before."""


class Released(Struct, frozen=True, gc=False):
    """Blocks that a job no longer holds, the last block first. The caller must free them in vLLM's block pool."""

    job_id: int
    block_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerSnapshot:
    """The ledger's counters at one moment, for metrics and tests."""

    pins: PinSnapshot
    open_jobs: int
    generations: int
    retries: int
    settled: dict[str, dict[str, int]]
    declined: dict[str, int]
    loads_in_flight: int


def _refuse(report: Report, why: str, rank: int | None = None) -> ProtocolError:
    return ProtocolError(
        why, job_id=report.job_id, rank=report.ranks[0] if rank is None else rank, action="ApplyReport"
    )


def _check_result(report: Report, size: int) -> None:
    """The result and the bad positions must fit each other, and a job of `size` blocks."""
    if not report.bad:
        if report.result is not Result.DONE:
            raise _refuse(report, f"result {report.result.name} without a bad position")
    elif min(report.bad) < 0 or max(report.bad) >= size:
        raise _refuse(report, f"bad positions {report.bad} outside the job's {size} blocks")
    elif report.result is Result.DONE:
        raise _refuse(report, "result DONE with bad positions")


class Ledger:
    """Makes each save and load job, pins the blocks of saves, and applies the ranks' reports.

    Each admission of a request is a *generation*, whose progress is kept in a `Tracker`. A job belongs to a generation
    and never to a request id, so a late report cannot harm a newer request (see `_settle`). Only vLLM's scheduler
    thread may call the ledger.
    """

    def __init__(
        self,
        *,
        num_ranks: int,
        pins: PinTable,
        max_store_attempts: int,
        stall_timeout_s: float,
        retry_backoff_s: float,
        outage_pause_s: float,
        cache_blocks: int = 0,
    ) -> None:
        self._ranks = frozenset(range(num_ranks))
        self._stall_timeout_s = stall_timeout_s
        self._pins = pins
        self._selection = Selection(
            pins,
            max_store_attempts=max_store_attempts,
            retry_backoff_s=retry_backoff_s,
            outage_pause_s=outage_pause_s,
            cache_blocks=cache_blocks,
        )
        self._failed_hits: set[str] = set()  # requests whose load has failed, and that get no further hit
        self._trackers: dict[str, Tracker] = {}
        self._open: dict[int, OpenJob] = {}
        self._released: list[Released] = []
        self._retired: OrderedDict[int, None] = OrderedDict()
        self._reserved = 0
        self._next_job = 1
        self._next_generation = 1
        self._epoch = ""
        self._mute = False
        self._progress_at = 0.0
        self._settled: dict[Kind, Counter[Result]] = {k: Counter() for k in Kind}

    # -- generations -------------------------------------------------------

    def begin_generation(self, request_id: str) -> int:
        """`BeginGeneration`: a fresh tracker, which replaces an older tracker of the same id."""
        generation = self._next_generation
        self._next_generation += 1
        self._trackers[request_id] = Tracker(generation)
        return generation

    def end_generation(self, request_id: str) -> None:
        """`EndGeneration`: drop the tracker. Its jobs stay open, and keep their pins until the ranks are done with them."""
        self._trackers.pop(request_id, None)

    def end_request(self, request_id: str) -> None:
        """The request is over (the model's `Gone`): its id is free, and a failed hit of the id is forgotten."""
        self._failed_hits.discard(request_id)

    def may_hit(self, request_id: str) -> bool:
        """Whether the request may be offered a hit. False after one of its loads has failed (`hitFailed` in the model)."""
        return request_id not in self._failed_hits

    def generation(self, request_id: str) -> int | None:
        """Number of the request's current generation, if it has one."""
        tracker = self._trackers.get(request_id)
        return None if tracker is None else tracker.generation

    def progress(self, request_id: str) -> tuple[int, tuple[int, ...]]:
        """The request's frontier, which is the index of its first block not yet offered, and the indices to retry."""
        tracker = self._trackers.get(request_id)
        return (0, ()) if tracker is None else (tracker.frontier, tuple(sorted(tracker.retry)))

    def _tracker(self, request_id: str, action: str) -> Tracker:
        tracker = self._trackers.get(request_id)
        if tracker is None:
            raise ProtocolError(f"request {request_id!r} has no current generation", action=action)
        return tracker

    # -- emitting jobs -----------------------------------------------------

    def emit_load(
        self,
        request_id: str,
        block_ids: Sequence[int],
        hashes: Sequence[bytes],
        *,
        now: float,
        forms: tuple[tuple[int, int], ...] = (),
    ) -> Job:
        """`EmitLoad`: a job on exactly the target blocks, which vLLM holds for the request meanwhile.

        Raises:
            ProtocolError: no current generation, or its load is already pending or loaded.
        """
        tracker = self._tracker(request_id, "EmitLoad")
        job = self._make_job(Kind.LOAD, tracker, block_ids, hashes, reply_to=request_id, forms=forms)
        tracker.move_load("EmitLoad")
        tracker.load_job = job.job_id
        self._admit(job, request_id, (), now)
        return job

    def offer(self, request_id: str, storable: int, limit: int, read: ReadBlocks, *, now: float) -> Emission:
        """Offer a request's new blocks for saving, and run `EmitStore` if there is work.

        The first `storable` blocks are complete after this step, and the request may save `limit` blocks in all. `read`
        is called only if there is work.
        """
        if not self.wants_store(request_id, storable, now):
            return Emission(self.is_through(request_id, limit))
        tracker = self._trackers[request_id]
        frontier, retry = tracker.frontier, tracker.retry.copy()
        blocks = read(frontier)
        if blocks is None:
            return Emission(through=True)
        table, names = blocks
        job = self.emit_store(request_id, storable, table, names, now=now)
        changed = tracker.frontier != frontier or tracker.retry.keys() != retry.keys()
        indices = () if job is None else self._open[job.job_id].indices
        return Emission(self.is_through(request_id, limit), changed, job, indices, table)

    def wants_store(self, request_id: str, storable: int, now: float) -> bool:
        """Whether `EmitStore` could have work: cheap, so that a decode step costs nothing.

        `storable` counts the request's leading blocks whose KV is complete after this step.
        """
        tracker = self._trackers.get(request_id)
        if tracker is None or tracker.load is Load.TAINTED or self._mute:
            return False
        if self._pins.is_full:
            return False
        return storable > tracker.frontier or (bool(tracker.retry) and min(tracker.retry.values()) <= now)

    def may_store(self, request_id: str) -> bool:
        """Whether `EmitStore` trusts the blocks of the request's current generation."""
        tracker = self._trackers.get(request_id)
        return tracker is not None and tracker.may_store and not self._mute

    def is_through(self, request_id: str, limit: int) -> bool:
        """Whether nothing is left to save of the request's first `limit` blocks, unless one of its jobs fails later."""
        tracker = self._trackers.get(request_id)
        if tracker is None or tracker.load is Load.TAINTED:
            return True
        return tracker.frontier >= limit and not tracker.retry and tracker.may_store

    def idle_until(self, request_id: str, limit: int) -> float | None:
        """The time of the next retry, if only retries are left of the request's first `limit` blocks."""
        tracker = self._trackers.get(request_id)
        if tracker is None or tracker.frontier < limit:
            return None
        return min(tracker.retry.values(), default=None)

    def emit_store(
        self,
        request_id: str,
        storable: int,
        block_ids: Sequence[int],
        hashes: Sequence[bytes],
        *,
        now: float,
    ) -> Job | None:
        """`EmitStore`: pin the complete blocks that need a save, within the budget, and return their job. None if there are none.

        `block_ids` is the request's block table, `hashes` has one name per complete block; both are only read here.

        Raises:
            ProtocolError: no current generation, or fewer blocks or hashes than `storable`.
        """
        tracker = self._tracker(request_id, "EmitStore")
        if storable > len(block_ids) or storable > len(hashes):
            raise ProtocolError(
                f"{storable} storable blocks, but {len(block_ids)} in the table and {len(hashes)} hashes",
                action="EmitStore",
            )
        if self._mute:
            self._selection.declined[Decline.MUTE] += 1
            return None
        if not tracker.may_store:
            self._selection.declined[Decline.TAINTED if tracker.load is Load.TAINTED else Decline.LOAD_PENDING] += 1
            return None
        chosen, blocks, names = self._selection.choose(tracker, storable, block_ids, hashes, now)
        if not chosen:
            return None
        job = self._make_job(Kind.STORE, tracker, blocks, names)
        self._pins.pin(job.job_id, job.block_ids)
        self._selection.storing.update(job.hashes)
        self._admit(job, request_id, chosen, now)
        return job

    def emit_tail(
        self, request_id: str, block_ids: Sequence[int], hashes: Sequence[bytes], *, now: float
    ) -> Job | None:
        """`EmitStore` for the end of a prefix, such as a partly filled block or a recurrent state.

        The request may go on writing after the bytes that these names stand for, so a failed save is not retried. For
        that, the job gets a generation of its own, which ends at once. Returns None if nothing needs a save, or if the
        budget has no room for all these blocks.
        """
        tracker = self._trackers.get(request_id)
        if tracker is None or not tracker.may_store or not self._pins.all_fit(len(block_ids)):
            return None
        return self._emit_in_own_generation(request_id, block_ids, hashes, now)

    def emit_write_back(self, block_ids: Sequence[int], hashes: Sequence[bytes], *, now: float) -> Job | None:
        """`EmitStore` for cached blocks that belong to no request. They are saved even if they were known to be stored.

        The store may have evicted them since.
        """
        self.forget_known(hashes)
        return self._emit_in_own_generation("", block_ids, hashes, now)

    def _emit_in_own_generation(
        self, request_id: str, block_ids: Sequence[int], hashes: Sequence[bytes], now: float
    ) -> Job | None:
        own = f"{request_id}\0"  # no request's id
        self.begin_generation(own)
        job = self.emit_store(own, len(block_ids), block_ids, hashes, now=now)
        self.end_generation(own)
        return job

    def _make_job(
        self,
        kind: Kind,
        tracker: Tracker,
        block_ids: Sequence[int],
        hashes: Sequence[bytes],
        **fields: Any,
    ) -> Job:
        """Build the next job. Only `_admit` uses up its id, so an error before that changes nothing."""
        return Job(
            job_id=self._next_job,
            kind=kind,
            generation=tracker.generation,
            block_ids=tuple(block_ids),
            hashes=tuple(hashes),
            epoch=self._epoch,
            **fields,
        )

    def _admit(self, job: Job, request_id: str, indices: Sequence[int], now: float) -> None:
        reading = self._ranks if job.kind is Kind.STORE else _EMPTY
        if reading and self._pins.jobs == 1:
            self._progress_at = now  # the first pins of a busy period; later ones do not hide a stall
        self._next_job = job.job_id + 1
        self._open[job.job_id] = OpenJob(job, request_id, indices, self._ranks, reading)

    # -- reports -----------------------------------------------------------

    def apply_copied(self, copied: Copied, now: float) -> None:
        """`ApplyCopied`: these ranks no longer read the save's blocks. The last such rank ends the pins, before the job's result.

        Repeated or late messages are ignored.

        Raises:
            ProtocolError: a job that was never emitted, or an unknown rank. Nothing has changed then.
        """
        entry = self._entry_of(copied, "copied", "ApplyCopied")
        if entry is not None:
            self._progress_at = now
            self._end_reading(entry, copied.ranks)

    def apply_abandoned(self, word: Abandoned) -> Settled | None:
        """`ApplyAbandoned`: the load has failed for its request, and its targets are reserved until every rank has reported.

        Only the first message about a job returns the failure. The caller must then take a reference on each block of the job.

        Raises:
            ProtocolError: a store, a job that was never emitted, or an unknown rank. Nothing has changed then.
        """
        entry = self._entry_of(word, "abandoned", "ApplyAbandoned")
        if entry is None:
            return None
        job, repeated = entry.job, bool(entry.abandoned)
        if job.kind is not Kind.LOAD:
            raise ProtocolError("only a load can be abandoned", job_id=job.job_id, action="ApplyAbandoned")
        entry.abandoned = entry.abandoned.union(word.ranks)
        if repeated:
            return None
        self._reserved += len(job.block_ids)
        current = self._current(entry)
        if current is not None:
            current.move_load("Taint")  # the request keeps the targets until the last rank has answered
            self._failed_hits.add(entry.request_id)
        bad = tuple(range(len(job.block_ids)))
        return Settled(
            job=job, request_id=entry.request_id, result=Result.INDETERMINATE, bad=bad, current=current is not None
        )

    def _entry_of(self, word: Copied | Abandoned, said: str, action: str) -> OpenJob | None:
        """The open job that this message is about, or None if the job is over."""
        unknown = self._unknown(word.ranks)
        if unknown is not None or not 0 < word.job_id < self._next_job:
            raise ProtocolError(
                f"{said}, says an unknown rank, or of a job that was never emitted",
                job_id=word.job_id,
                rank=word.ranks[0] if unknown is None else unknown,
                action=action,
            )
        return self._open.get(word.job_id)

    def _current(self, entry: OpenJob) -> Tracker | None:
        """The tracker of the job's generation, unless that generation has ended."""
        tracker = self._trackers.get(entry.request_id)
        return tracker if tracker is not None and tracker.generation == entry.job.generation else None

    def _unknown(self, ranks: Sequence[int]) -> int | None:
        """The first of these ranks that this engine does not have."""
        return None if self._ranks.issuperset(ranks) else next(r for r in ranks if r not in self._ranks)

    def _end_reading(self, entry: OpenJob, ranks: Sequence[int]) -> None:
        """Note that these ranks no longer read a save's blocks. The last rank ends the pins, whatever the result will be."""
        if entry.reading:
            entry.reading = entry.reading.difference(ranks)
            if not entry.reading:
                job_id = entry.job.job_id
                self._released.append(Released(job_id=job_id, block_ids=self._pins.unpin(job_id)))

    def take_released(self) -> list[Released]:
        """Hand out the blocks that were released since the last call. The caller must free them in the block pool."""
        released, self._released = self._released, []
        return released

    def apply_report(self, report: Report, now: float) -> Settled | None:
        """`ApplyReport` for each rank that the report names. Returns the outcome once every rank has reported, and otherwise None.

        Ranks are a set, never a count: two reports of one rank (`ReplayReport`) must not stand for two ranks.

        Raises:
            ProtocolError: unknown or settled job, unknown rank, second report of a rank, or a position outside the
                job. Nothing has changed then.
        """
        entry = self._open.get(report.job_id)
        if entry is None:
            raise self._unexpected_report(report)
        waiting = entry.waiting.difference(report.ranks)
        if len(waiting) + len(report.ranks) != len(entry.waiting):
            raise self._unexpected_report(report)
        _check_result(report, len(entry.job.block_ids))
        entry.waiting = waiting
        if report.bad:
            entry.result = max(entry.result, report.result)
            entry.bad = entry.bad.union(report.bad)
        if entry.job.kind is Kind.STORE:
            self._progress_at = now
            self._end_reading(entry, report.ranks)
        return None if entry.waiting else self._settle(entry, now)

    def _unexpected_report(self, report: Report) -> ProtocolError:
        """The error for a report that one of its ranks should not have sent."""
        unknown = self._unknown(report.ranks)
        if unknown is not None:
            return _refuse(report, f"report of an unknown rank (ranks are 0 to {len(self._ranks) - 1})", unknown)
        if report.job_id in self._retired:
            return _refuse(report, "report for a job that every rank had already reported")
        if report.job_id not in self._open:
            return _refuse(report, "report for a job that was never emitted, or long ago")
        waiting, ranks = self._open[report.job_id].waiting, report.ranks
        again = next(rank for i, rank in enumerate(ranks) if rank not in waiting or rank in ranks[:i])
        return _refuse(report, "second report of this rank for this job", again)

    def _settle(self, entry: OpenJob, now: float) -> Settled:
        """End a job that every rank has reported. Its result reaches the request only if the job's generation is still current.

        This prevents the following race (vLLM #52360; models `no-pins`, `late-report-to-new-job`, `count-per-request`):
          1. Request "r" is scheduled; job 1 pins block 7 and goes to the ranks.
          2. The store is slow. "r" is preempted: vLLM frees its blocks. Block 7 stays, for the pin is a reference.
          3. "r" is resumed, or another request comes under the same id: generation 2, with other blocks, and job 2.
          4. Rank 0 reports job 1. A ledger by request id would see "a store of r is done" and could take it for job 2's.
          5. It would release job 2's blocks, while ranks still read them.
          6. vLLM gives such a block to a request with other tokens, and the next forward writes there.
          7. The transfer of job 2 reads the new bytes, and stores them under the hash of the old ones.
          8. Everybody who hits that key from now on reads another request's KV. Nothing heals it.
        So a job is found by its id, which never comes again; its pins are its own; and its result reaches a tracker only
        if the generation is the one that emitted it. An older generation's result releases, and does nothing else.
        Dropping it altogether would be simpler and would leak: nobody else gives back what job 1 holds.
        """
        job = entry.job
        del self._open[job.job_id]
        self._retired[job.job_id] = None
        while len(self._retired) > RETIRED_REMEMBERED:
            self._retired.popitem(last=False)
        self._settled[job.kind][entry.result] += 1
        current = self._current(entry)
        if job.kind is Kind.STORE:
            self._store_settled(entry, current, now)
        elif entry.abandoned:
            self._reserved -= len(job.block_ids)
            self._released.append(Released(job_id=job.job_id, block_ids=job.block_ids[::-1]))
        else:
            self._load_settled(entry, current)
        return Settled(
            job=job,
            request_id=entry.request_id,
            result=entry.result,
            bad=tuple(sorted(entry.bad)),
            current=current is not None,
            abandoned=bool(entry.abandoned),
        )

    def _store_settled(self, entry: OpenJob, current: Tracker | None, now: float) -> None:
        job = entry.job
        self._selection.storing.difference_update(job.hashes)
        self._note_known(entry)
        if current is not None:
            for p in entry.bad:
                self._selection.retry_later(
                    current, entry.indices[p], now, tried=entry.result is not Result.UNAVAILABLE
                )

    def _note_known(self, entry: OpenJob) -> None:
        """Remember that the store has the job's good blocks, unless the keys have changed since the job was made."""
        hashes = entry.job.hashes
        if entry.job.epoch == self._epoch:
            self._selection.known.add([h for p, h in enumerate(hashes) if p not in entry.bad] if entry.bad else hashes)

    def _load_settled(self, entry: OpenJob, current: Tracker | None) -> None:
        """`LoadFinished`: note the load's result in its generation. After a failure, the request gets no further hit."""
        self._note_known(entry)
        if current is not None:
            current.move_load("LoadFailed" if entry.bad else "Loaded")
            if entry.bad:
                self._failed_hits.add(entry.request_id)

    # -- what vLLM has in its prefix cache ---------------------------------

    @property
    def mute(self) -> bool:
        """Whether all saves are stopped, because the local prefix cache may hold wrong KV. Only a successful reset ends this."""
        return self._mute

    def sibling_loads(self) -> None:
        """`SiblingLoads`: another connector loads within the step that is being planned, so stop all saves until a reset.

        vLLM counts that connector's blocks as computed at once, for every request. It may keep them even if it later
        hears that they did not arrive, so no cached block can be trusted.
        """
        self._mute = True

    def reset(self, epoch: str, *, refused: bool = False) -> set[str]:
        """`Reset`: switch to the keys of `epoch`, and forget which blocks are stored. Open jobs now only release their blocks.

        All generations end, except those whose load is in flight. These will build on old KV, so they save nothing
        until they are admitted again. Returns their request ids.

        `refused` (`ResetRefused`) means that vLLM has kept its prefix cache. Any later request may then hit old KV, and
        would save it under the new keys. So nothing is saved until a reset succeeds.
        """
        self._mute = refused
        self._epoch = epoch
        self._selection.known.clear()
        kept = {
            r: t for r, t in self._trackers.items() if t.load_job in self._open and not self._open[t.load_job].abandoned
        }
        for tracker in kept.values():
            tracker.move_load("Taint")
        self._trackers = kept
        return set(kept)

    # -- questions ---------------------------------------------------------

    def has_open_jobs(self) -> bool:
        """`HasPendingPushWork`: whether some rank still owes a report (vLLM hook `has_pending_push_work`)."""
        return bool(self._open)

    def has_pending_frees(self, ref_count: Callable[[int], int], now: float) -> bool:
        """`HasPendingBlockFrees`: whether reports still to come free a block (vLLM hook `has_pending_block_frees`).

        Only a block with no other reference counts. A report does not free a block that a request owns too, so vLLM
        would wait for nothing. False once nothing has been reported for `stall_timeout_s` (`StallTimeout`): then vLLM
        preempts as it would without us. Reserved blocks do not count: a quarantine is too long to wait for.
        `ref_count(block_id)` is the block pool's count.
        """
        if now - self._progress_at > self._stall_timeout_s:
            return False
        return any(ref_count(b) == ours for b, ours in self._pins.blocks())

    def open_load(self, request_id: str) -> int | None:
        """Job id of the load that the request's current generation still waits for, if any (to cancel it on abort)."""
        tracker = self._trackers.get(request_id)
        if tracker is None or tracker.load_job not in self._open:
            return None
        return tracker.load_job

    def loads_in_flight(self) -> int:
        """Open load jobs that no rank has abandoned."""
        return sum(e.job.kind is Kind.LOAD and not e.abandoned for e in self._open.values())

    @property
    def reserved(self) -> int:
        """The number of blocks that abandoned loads hold."""
        return self._reserved

    @property
    def pins_left(self) -> int:
        return self._pins.left

    def may_reserve(self) -> bool:
        """Whether a new load may start. No reservation can be refused, so only fewer loads keep the pool from filling up."""
        return self._reserved <= self._pins.max_blocks

    @property
    def epoch(self) -> str:
        """Key epoch that new jobs carry."""
        return self._epoch

    def known_among(self, hashes: Sequence[bytes]) -> list[bytes]:
        """Those of these hashes that this process believes stored."""
        known = self._selection.known.among(hashes)
        return [h for h in hashes if h in known]

    def is_storing(self, name: bytes) -> bool:
        """Whether an open store job writes this hash."""
        return name in self._selection.storing

    @property
    def known_agings(self) -> int:
        """How often the set of known hashes has aged. A hash is forgotten if it ages twice without a renewal."""
        return self._selection.known.agings

    def renew_known(self, hashes: Sequence[bytes]) -> None:
        """A recheck has found these hashes in the store."""
        self._selection.known.renew(hashes)

    def forget_known(self, hashes: Sequence[bytes]) -> None:
        """`Relearned`: the store may lack these blocks, so save them again when a request offers them."""
        self._selection.known.discard(hashes)

    def view(self) -> LedgerView:
        """A copy of the state, in the form that tests compare with the model."""
        ranks, pins = self._ranks, self._pins
        return LedgerView(
            next_job=self._next_job,
            epoch=self._epoch,
            led={
                j: OpenJobView(
                    job=e.job, req=e.request_id, items=tuple(e.indices), rep=ranks - e.waiting,
                    held=e.job.block_ids if e.abandoned else pins.held(j),
                    cop=e.waiting - e.reading if e.job.kind is Kind.STORE else e.waiting & e.abandoned,
                )
                for j, e in self._open.items()
            },
            trk={
                r: TrackerView(
                    gen=t.generation, front=t.frontier, retry=frozenset(t.retry), att=dict(t.attempts), load=t.load,
                    job=t.load_job,
                )
                for r, t in self._trackers.items()
            },
            pins=dict(pins.blocks()),
            known=frozenset(self._selection.known),
            nohit=frozenset(self._failed_hits),
        )  # fmt: skip

    def snapshot(self) -> LedgerSnapshot:
        """The current counters, for metrics and tests."""
        return LedgerSnapshot(
            pins=self._pins.snapshot(),
            open_jobs=len(self._open),
            generations=len(self._trackers),
            retries=sum(len(t.retry) for t in self._trackers.values()),
            settled={k.value: {r.name.lower(): c[r] for r in Result} for k, c in self._settled.items()},
            declined={d.value: self._selection.declined[d] for d in Decline},
            loads_in_flight=self.loads_in_flight(),
        )

"""The steps that all loads and direct saves share, from a job's first call to its result.

A block counts as moved only if the store's answer proves it, by its length, its code and its byte count. Batches limit
the bytes and segments in flight. After each wait, the job asks the ledger whether it may go on. A job that was given up
touches nothing more, because its blocks may belong to another request by then.
"""

import abc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import ClassVar

from kvledger.protocol import Job, Result
from kvledger.worker.fence import Fence, FenceTimeoutError
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.batch import JobRun
from kvledger.worker.transfer.context import GivenUpError, NoSlotError, RankContext
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.store.calls import StoreCallError


class Transfer(abc.ABC):
    """The base class of the loads and the direct save. It runs a job batch by batch, and gives the result to the ledger.

    A subclass says how one batch is moved.
    """

    touches_blocks: ClassVar[bool]
    """Whether the store reads or writes KV blocks themselves, and not a slot."""

    def __init__(self, context: RankContext, staging: StagingArea) -> None:
        self.context = context
        self.staging = staging
        """Rows for whole objects, or in direct mode for their trailers."""
        self.batch_objects = staging.batch_objects
        """Most objects in one call to the store."""
        self.long_batch = staging.batch_objects
        """Most objects in a batch of a long job for a GPU."""

    @abc.abstractmethod
    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot, /) -> None:
        """Move the objects at these positions of the job. The slot has one row for each."""

    def run(self, job: Job, fence: Fence) -> None:
        """From `RankStart` to `RankFinish` or `RankQuarantine`: run the job to its one exit."""
        run = self.begin(job, fence)
        self.attempt(run)
        self.end(run)

    def begin(self, job: Job, fence: Fence) -> JobRun:
        """Prepare the job's run. It has failed already if it needs the store, and the store is unavailable."""
        run = JobRun(job, fence, self.context.objects.object_keys(job), self.context.objects.object_groups(job))
        if self._needs_store(job) and not self.context.store_health.allow(job.kind.value):
            self.fail_as_unavailable(run)
        return run

    def fail_as_unavailable(self, run: JobRun) -> None:
        """Fail the job without a call, because the store is unavailable."""
        self.context.faults.record(f"{run.job.kind.value} not tried", "the store is unavailable")
        run.outcome.worsen(Result.UNAVAILABLE)

    def _needs_store(self, job: Job) -> bool:
        """False for a load that only reads lower tiers. The breaker does not stop it, and its success says nothing of the store."""
        return len(self.context.below_memory(job)) < len(job.hashes)

    def attempt(self, run: JobRun) -> None:
        """Move the objects, and note in `run` what went wrong."""
        faults, kind = self.context.faults, run.job.kind.value
        try:
            self.context.check_active(run.job)
            if run.outcome.result is Result.DONE:
                with self.context.load_times.counting(run.job.job_id):
                    self._move(run)
                self._note_progress(run)
        except GivenUpError:  # counted where it was given up
            run.given_up = True
        except StoreCallError:
            run.outcome.worsen(Result.INDETERMINATE if run.motion.goes_on else Result.UNAVAILABLE)
            run.store_down = True
        except (NoSlotError, FenceTimeoutError) as e:
            faults.raised(kind, e)
        except Exception as e:  # noqa: BLE001 - not the store's fault (a local copy, out of memory): says nothing about it
            faults.raised(f"{kind} in this process", e)
            run.outcome.worsen(Result.INDETERMINATE if run.motion.goes_on else Result.FAILED)

    def end(self, run: JobRun) -> None:
        """End the job with `RankFinish`, or with `RankQuarantine` if bytes of KV blocks may still move.

        Mooncake may still move bytes after a timeout. If we reported the job now, vLLM could reuse the block.
        """
        job = run.job
        # The late timeouts of one silent storage node must not open the breaker for the whole store.
        if run.given_up and not self.context.ledger.is_open(job.job_id):
            return  # an abandoned load is still open, and owes its report
        result, bad = run.outcome.close()
        if run.store_down:
            self.context.store_health.failed(job.kind.value)
        elif result in (Result.DONE, Result.REFUSED) and self._needs_store(job):
            self.context.store_health.worked(job.kind.value)
        if self.touches_blocks and run.motion.goes_on:
            self.context.ledger.quarantine(job.job_id, bad)
        else:
            self.context.ledger.finish(job.job_id, result, bad)

    def _move(self, run: JobRun) -> None:
        """Move the objects that are not proven yet, batch by batch. A failed batch ends the job."""
        for group in run.groups:
            self._in_batches(run, group, partial(self._move_batch, run, group))

    def _in_batches(self, run: JobRun, group: ObjectGroup, move: Callable[[Sequence[int], Slot], None]) -> None:
        left = [p for p in group.positions if p in run.outcome.unproven]
        while left and run.outcome.result is Result.DONE:
            self.context.check_active(run.job)
            with self._slot(run, min(len(left), self.batch_objects)) as slot:
                count = len(slot.rows)
                batch, left = left[:count], left[count:]
                move(batch, slot)
            if left:
                self._note_progress(run)

    def _note_progress(self, run: JobRun) -> None:
        if run.outcome.result is Result.DONE:
            self.context.load_times.advanced(run.job.job_id)

    @contextmanager
    def _slot(self, run: JobRun, count: int, *, may_hang: bool = True) -> Iterator[Slot]:
        """A slot for the next objects. The slot goes to quarantine if its bytes may still move."""
        slot = self.staging.take(count, self.context.slot_timeout_s, may_hang=may_hang)
        if slot is None:
            raise NoSlotError(self.context.slot_timeout_s)
        run.motion = slot.motion
        try:
            self.context.check_active(run.job)
            yield slot
        finally:
            self.staging.release(slot)

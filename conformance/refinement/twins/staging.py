# ruff: noqa: SLF001 - reaches into kvledger's private names on purpose
"""Bugs of a rank that stages: what is copied when, what a slot is used for, and when a call counts as over."""

import threading
from collections.abc import Iterator, Sequence
from typing import Any

from conformance.refinement.twins.patching import Patch, Swap, named_patch
from kvledger.protocol import Breaker, Job, RankLedger, Result
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.batch import Batch
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.load.into_blocks import BlockWriter
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SaveProgress, SlotBatch

STAGING_PATCHES: dict[str, Patch] = {}


# -- copies -----------------------------------------------------------------


@named_patch(STAGING_PATCHES, "load-told-before-copy")
def load_told_before_copy() -> Iterator[Swap]:
    """A load is reported when the store has answered, and then copied into its blocks."""

    def fill(self: BlockWriter, batch: Batch, checked: Sequence[int]) -> None:
        if not checked:
            return
        job, layout = batch.run.job, batch.group.layout
        self.context.ledger.finish(job.job_id, Result.DONE, ())
        rows = batch.slot.some(batch.rows_of(checked))[:, : layout.object_bytes]
        layout.scatter([job.block_ids[p] for p in checked], rows)

    yield BlockWriter, "fill", fill


@named_patch(STAGING_PATCHES, "copied-told-before-copy")
def copied_told_before_copy() -> Iterator[Swap]:
    """A rank says that a store's blocks are copied when it begins to copy them."""
    copy = StagedSave._copy

    def tell_and_copy(self: StagedSave, progress: SaveProgress) -> None:
        self.context.ledger.copied(progress.job.job_id)
        copy(self, progress)

    yield StagedSave, "_copy", tell_and_copy
    yield RankLedger, "check_pinned", lambda _self, _job_id: None


@named_patch(STAGING_PATCHES, "copied-with-first-slot")
def copied_with_first_slot() -> Iterator[Swap]:
    """A rank says that a store's blocks are copied when the first slot is full. The production check is off."""
    copy_some = StagedSave._copy_some

    def copy_and_tell(
        self: StagedSave, progress: SaveProgress, group: ObjectGroup, left: Sequence[int], names: Sequence[str]
    ) -> Sequence[int]:
        left = copy_some(self, progress, group, left, names)
        self.context.ledger.copied(progress.job.job_id)
        return left

    yield StagedSave, "_copy_some", copy_and_tell
    yield RankLedger, "check_pinned", lambda _self, _job_id: None


@named_patch(STAGING_PATCHES, "given-up-copy-is-sent")
def given_up_copy_is_sent() -> Iterator[Swap]:
    """Nobody looks, after a copy out of blocks, whether the job still had them. (Before it is sent, or either alone is enough.)"""
    gather, check_active, copied = CacheLayout.gather, RankContext.check_active, threading.local()

    def noted(self: CacheLayout, block_ids: Sequence[int], *rest: Any) -> None:
        gather(self, block_ids, *rest)
        copied.just = True

    def without_a_look(self: RankContext, job: Job, *, guarded: bool = False) -> None:
        just, copied.just = getattr(copied, "just", False), False
        if not just:
            check_active(self, job, guarded=guarded)

    yield CacheLayout, "gather", noted
    yield RankContext, "check_active", without_a_look
    yield StagedSave, "_still_wanted", lambda _self, _batch: True


@named_patch(STAGING_PATCHES, "copy-into-blocks-not-guarded")
def copy_into_blocks_not_guarded() -> Iterator[Swap]:
    """A load is given up at its bound also while it is copied into its blocks."""
    check_active = RankContext.check_active
    yield RankContext, "check_active", lambda self, job, **_guarded: check_active(self, job)


# -- slots ------------------------------------------------------------------


@named_patch(STAGING_PATCHES, "slot-free-while-sent")
def slot_free_while_sent() -> Iterator[Swap]:
    """A put's slot is given back when its call begins."""
    put, give_back = StagedSave._put, StagingArea.give_back

    def early(self: StagedSave, objects: list[tuple[SlotBatch, int]]) -> list[int]:
        for batch in {batch for batch, _ in objects}:
            give_back(self.staging, batch.slot)
        return put(self, objects)

    yield StagedSave, "_put", early
    yield StagingArea, "give_back", lambda self, slot: self._held.pop(slot.first, None)


@named_patch(STAGING_PATCHES, "late-put-forgotten")
def late_put_forgotten() -> Iterator[Swap]:
    """A put's slot is given back when its call gives up, though its bytes may still be read."""
    end = StagedSave._end

    def forget(self: StagedSave, batch: SlotBatch, result: Result) -> None:
        while batch.slot.motion.goes_on:
            batch.slot.motion.end()
        end(self, batch, result)

    yield StagedSave, "_end", forget


@named_patch(STAGING_PATCHES, "failed-put-keeps-slot")
def failed_put_keeps_slot() -> Iterator[Swap]:
    """A slot whose objects the store did not take is never given back."""
    end = StagedSave._end

    def keep(self: StagedSave, batch: SlotBatch, result: Result) -> None:
        end(self, batch, result)
        if not batch.progress.goes_well:
            self.staging._take(batch.slot.first, len(batch.slot.rows))

    yield StagedSave, "_end", keep


# -- bounds -----------------------------------------------------------------


@named_patch(STAGING_PATCHES, "call-given-up-under-its-bytes")
def call_given_up_under_its_bytes() -> Iterator[Swap]:
    """In direct mode a call that does not return counts as over at the bound of calls, not at that of their bytes."""
    init = RankLedger.__init__

    def short(self: RankLedger, *, rank: int, stuck_after_s: float, quarantine_s: float) -> None:
        init(self, rank=rank, stuck_after_s=stuck_after_s - quarantine_s, quarantine_s=quarantine_s)

    yield RankLedger, "__init__", short


@named_patch(STAGING_PATCHES, "quarantine-too-short")
def quarantine_too_short() -> Iterator[Swap]:
    """Blocks under late bytes are held for half of the time for which bytes may be late."""
    init = RankLedger.__init__

    def short(self: RankLedger, *, rank: int, stuck_after_s: float, quarantine_s: float) -> None:
        init(self, rank=rank, stuck_after_s=stuck_after_s, quarantine_s=quarantine_s / 2)

    yield RankLedger, "__init__", short


@named_patch(STAGING_PATCHES, "breaker-never-closes")
def breaker_never_closes() -> Iterator[Swap]:
    """After failures in a row the store is never asked again."""
    yield Breaker, "rests", lambda self, _now: self.is_open

"""The default way of a save: one thread copies KV blocks into staging memory, and another sends them to the store.

A *slot* is a part of the staging memory with one row for each object. The two threads let the rank copy the next blocks
while the store is busy, and one call can carry objects of several jobs. If the store is full, an object waits in its
slot, and its KV block is free already.

A full store evicts the oldest puts first, and a block is useless without the blocks before it. So a job's last blocks go first.
"""

import logging
import math
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import compress, islice

from kvledger.errors import ProtocolError
from kvledger.mooncake.codes import is_indeterminate, is_no_space
from kvledger.protocol import Job, Kind, Result
from kvledger.runtime.faults import NAN_ADVICE, NAN_FOUND
from kvledger.worker.fence import Fence, FenceTimeoutError
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.codec import fill_rows
from kvledger.worker.transfer.context import GivenUpError, NoSlotError, RankContext
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.objects import ObjectGroup, stays_in_memory
from kvledger.worker.transfer.outcome import classify_exists, classify_put, says_store_down
from kvledger.worker.transfer.send_queue import SaveProgress, SendQueue, SlotBatch
from kvledger.worker.transfer.store.calls import StoreCallError
from kvledger.worker.transfer.suspects import is_refused

FIRST_PAUSE_S = 0.005
LONGEST_PAUSE_S = 0.1
FAILING_STORE_WAIT_S = 0.5
CAREFUL_OBJECTS, CAREFUL_S = 32, 60.0
"""After a refusal, puts have at most so many objects for so long. The master reserves the room for a whole call at once, and
starts to evict only 10 ms later. Small calls leave it the time to keep room free."""
PIECE_BYTES = 32 << 20
"""The size of a slot. The store takes one while the rank fills the next, so only the last adds to the time of a save."""
SLOTS_BESIDE_GPU = 4
"""With a GPU, each slot costs much interpreter time, so the staging memory is cut into only so many slots."""

NAME = Kind.STORE.value


class NanError(Exception):
    """Stops a save, because the block at this position of its job holds NaN."""

    def __init__(self, position: int, layer: str) -> None:
        super().__init__(f"the KV cache of {layer} holds NaN, so {NAN_ADVICE}")
        self.position = position


class StagedSave:
    """Runs a rank's staged saves. The thread `store` calls `gather` to fill slots, and the thread `put` calls `send` to put them.

    A job is reported as copied when `gather` ends, which releases its pins. Its result follows when its last slot has
    ended.
    """

    def __init__(
        self,
        context: RankContext,
        staging: StagingArea,
        send_queue: SendQueue,
        *,
        refused_retry_s: float,
        keepers: Sequence[Keeper] = (),
    ) -> None:
        self.keepers = keepers
        # Whoever copies an object without sums to a disk tier adds them.
        self._needs_sums = not context.objects.memory_is_encrypted or bool(keepers)
        self.context = context
        self.staging = staging
        self.send_queue = send_queue
        self._refused_retry_s = refused_retry_s
        self._retry_budget_s = refused_retry_s
        """How long all refused batches together may still wait. Each stored object gives a part back."""
        self._careful_until = -math.inf
        self._nan_generations = deque[int](maxlen=256)
        """Recent generations with NaN. Their later jobs may be queued before the scheduler side hears of the NaN."""

    # -- blocks to slots -----------------------------------------------------

    def gather(self, job: Job, fence: Fence) -> None:
        """From `RankStart` to `RankCopied`: copy the job's blocks into slots, and queue each slot for `send`.

        The copy must wait for the fence, because before the forward has run, a block holds its former bytes. And
        nothing may read a block once the job counts as copied, because its pins go then, and the next forward may write
        there.
        """
        progress = SaveProgress(job, self.context.objects.share(job))
        faults = self.context.faults
        try:
            if job.generation in self._nan_generations:
                faults.dropped("computed on NaN", 1)
                progress.worsen(Result.DROPPED)
            elif self.context.store_health.rests(NAME) and not self._writable_keepers(job):
                self._fail_as_unavailable(progress)
            else:
                fence.wait(self.context.fence_timeout_s)
                self._copy(progress)
        except GivenUpError:  # counted where it was given up
            progress.worsen(Result.INDETERMINATE)
        except NanError as e:
            faults.record(NAN_FOUND, str(e), level=logging.ERROR)
            self._nan_generations.append(job.generation)
            self.context.nan_blocks.append((job.job_id, e.position))
            progress.worsen(Result.FAILED)
        except NoSlotError as e:  # the store takes nothing, and has not seen these blocks
            faults.raised(NAME, e)
            progress.worsen(Result.UNAVAILABLE)
        except ProtocolError as e:
            faults.record("copy after release", f"{e}; the copy is not stored; report this bug", level=logging.ERROR)
            progress.worsen(Result.FAILED)
        except FenceTimeoutError as e:
            faults.raised(NAME, e)
            progress.worsen(Result.FAILED)
        except Exception as e:  # noqa: BLE001 - a local copy, out of memory: the store is not asked any more for this job
            faults.raised(f"{NAME} in this process", e)
            progress.worsen(Result.FAILED)
        self.context.ledger.copied(job.job_id)
        self._end_batch(progress)

    def _writable_keepers(self, job: Job) -> list[Keeper]:
        """The keepers whose tiers take this job's objects now."""
        return [keeper for keeper in self.keepers if keeper.takes_objects() and not stays_in_memory(job)]

    def _fail_as_unavailable(self, progress: SaveProgress) -> None:
        self.context.faults.record(f"{NAME} not tried", "the store is unavailable")
        progress.worsen(Result.UNAVAILABLE)

    def _copy(self, progress: SaveProgress) -> None:
        for keeper in self.keepers:
            keeper.before_save(progress.job)
        keys = progress.keys = self.context.objects.object_keys(progress.job)
        groups = self.context.objects.object_groups(progress.job)
        if not self._needs_sums:
            groups = [group.without_sums() for group in groups]
        # What cannot be checked comes last, so that a NaN in another group keeps it out of the store.
        for group in sorted(groups, key=lambda group: not self._checks_all(progress.job, group)):
            left = group.positions[::-1]
            while left and progress.goes_well:
                left = self._copy_some(progress, group, left, keys)

    def _checks_all(self, job: Job, group: ObjectGroup) -> bool:
        return group.layout in self.context.objects.nan_checks and not any(p in group.positions for p in job.partial)

    def _copy_some(
        self, progress: SaveProgress, group: ObjectGroup, left: Sequence[int], keys: Sequence[str]
    ) -> Sequence[int]:
        """`RankCopySlot`: copy as many of these positions as one slot has room for, and return the others."""
        job = progress.job
        self.context.check_active(job)
        # The job holds KV blocks while it waits, so it waits long only for a tier that works.
        tier_frees_slots = self._writable_keepers(job) and not self.staging.quarantined()
        is_failing = self.context.store_health.has_failed(NAME) and not tier_frees_slots
        waits_briefly = is_failing or job.is_write_back
        timeout_s = min(self.context.slot_timeout_s, FAILING_STORE_WAIT_S if waits_briefly else math.inf)
        most = min(len(left), self.staging.batch_objects, self._slot_rows(group))
        slot = self.staging.take(most, timeout_s)
        if slot is None:
            raise NoSlotError(timeout_s)
        try:
            is_first_of_several = len(slot.rows) < len(left) == len(group.positions)
            if is_first_of_several and self._has_nan(job, group, slot):
                left = group.positions  # the copies then end at the NaN, before any block that builds on it
            positions = left[: len(slot.rows)]
            self._copy_blocks(job, group, positions, slot)
        except BaseException:
            self.staging.give_back(slot)
            raise
        batch = SlotBatch(progress, positions, [keys[p] for p in positions], slot, group)
        if group.packer is None:
            batch.packed = dict.fromkeys(batch.rows, group.object_bytes)
        progress.begin_batch()
        self.send_queue.add(batch)
        return left[len(positions) :]

    def _has_nan(self, job: Job, group: ObjectGroup, scratch: Slot) -> bool:
        if (layer := self.context.objects.last_layers.get(group.layout)) is None:
            return False
        self.context.check_active(job)
        self.context.ledger.check_pinned(job.job_id)
        return layer.has_nan([job.block_ids[p] for p in group.positions if p not in job.partial], scratch)

    def _slot_rows(self, group: ObjectGroup) -> int:
        least = len(self.staging) // SLOTS_BESIDE_GPU if group.layout.via_buffer else 0
        return max(1, least, PIECE_BYTES // group.layout.object_bytes)

    def _copy_blocks(self, job: Job, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        self.context.check_active(job)
        self.context.ledger.check_pinned(job.job_id)
        fill_rows(group, [job.block_ids[p] for p in positions], self.context.objects.block_keys(job, positions), slot)
        self.context.ledger.check_pinned(job.job_id)
        self.context.check_active(job)  # given up meanwhile: the copied bytes may be another request's
        if check := self.context.objects.nan_checks.get(group.layout):
            spoiled = [
                positions[row] for row in check.rows_with_nan(slot.rows.numpy()) if positions[row] not in job.partial
            ]
            if spoiled:
                raise NanError(min(spoiled), check.layer)

    # -- slots to the store --------------------------------------------------

    def send(self, batches: list[SlotBatch]) -> None:
        """Offer the batches' objects to the store in one call, and end each batch or let it wait for another try."""
        mine = [p for p in batches if self._still_wanted(p)]
        if mine:
            self._offer(mine)
        for batch in self.send_queue.waiting():  # the call has ended: whoever waited for it has made progress, too
            self.context.ledger.proceed(batch.job.job_id)

    def _offer(self, mine: list[SlotBatch]) -> None:
        health = self.context.store_health
        if not health.allow(NAME):
            for batch in mine:
                if not self._save_to_tier_only(batch):
                    self._fail_as_unavailable(batch.progress)
                    self._end(batch, Result.UNAVAILABLE)
            return
        try:
            if not (mine := self._without_suspects(mine)):
                return
            offered = sum(len(batch.rows) for batch in mine)
            codes = self._skip_and_put(mine)
        except StoreCallError:
            health.failed(NAME)
            for batch in mine:
                self._end_after_failed_call(batch)
            return
        if any(map(says_store_down, set(codes))):
            health.failed(NAME)
        elif all(p.progress.goes_well for p in mine):
            health.worked(NAME)
        # A full store makes room a little at a time. A store that takes one object now and then earns only short waits.
        size = sum(len(batch.keys) for batch in mine)
        earned_s = self._refused_retry_s * (offered - sum(len(batch.rows) for batch in mine)) / size
        self._retry_budget_s = min(self._refused_retry_s, self._retry_budget_s + earned_s)
        self._settle(mine, makes_room=earned_s > 0)

    def _without_suspects(self, batches: list[SlotBatch]) -> list[SlotBatch]:
        """End the batches of the new jobs that a note refuses, and return the others."""
        new = dict.fromkeys(batch.progress for batch in batches if not batch.progress.stored)
        refused = [progress for progress in new if is_refused(self.context, progress.job)]
        for batch in batches:
            if batch.progress in refused:
                batch.progress.is_suspect = True
                self._end(batch, Result.DROPPED)
        return [batch for batch in batches if not batch.over]

    def _skip_and_put(self, mine: list[SlotBatch]) -> list[int]:
        """Put the objects that the store lacks, and return the codes that it has answered."""
        codes = self._skip_stored(mine)
        for objects in self._calls(mine):
            answers = set(self._put(objects))
            codes += answers
            if any(map(is_no_space, answers)):
                self._careful_until = self.context.clock() + CAREFUL_S
                break  # the next call would be refused, too
            if any(map(is_indeterminate, answers)):
                break  # the next call might wait for its timeout, too
        return codes

    def _end_after_failed_call(self, batch: SlotBatch) -> None:
        may_move = batch.slot.motion.goes_on
        if may_move or not self._save_to_tier_only(batch):
            failed = Result.INDETERMINATE if may_move else Result.UNAVAILABLE
            self._end(batch, failed if batch.rows else Result.DONE)

    def _save_to_tier_only(self, batch: SlotBatch) -> bool:
        """Give the batch to the first writable tier, because the store is unavailable. False if no tier takes it.

        The blocks then count as saved, so that the engine does not save them again in each turn.
        """
        if not any(keeper.writes.borrow(batch, waits=True) for keeper in self._writable_keepers(batch.job)[:1]):
            return False
        batch.over = True
        batch.prove(set(batch.rows))
        self._end_batch(batch.progress)
        return True

    def _still_wanted(self, batch: SlotBatch) -> bool:
        """Whether the batch should still be sent. If its job has failed or was given up, this ends the batch."""
        if batch.progress.goes_well and self.context.ledger.proceed(batch.job.job_id):
            return True
        self._end(batch, Result.FAILED)
        return False

    def _skip_stored(self, batches: list[SlotBatch]) -> list[int]:
        """Ask which objects the store holds already: those are not sent. The question moves no bytes."""
        new = dict.fromkeys(batch.progress for batch in batches if not batch.progress.stored)
        keys = [progress.keys[position] for progress in new for position in progress.share]
        answers = self.context.store.has(keys) if keys else []
        if any(map(says_store_down, set(answers))) and any(self._writable_keepers(one.job) for one in new):
            raise StoreCallError
        left = iter(answers)
        for progress in new:  # all at once, because a spare thread may be sending another batch of this job
            progress.stored = dict(zip(progress.share, islice(left, len(progress.share)), strict=True))
        for batch in batches:
            for row in list(batch.rows):
                answer = batch.progress.stored[batch.positions[row]]
                if answer != 0:
                    batch.note(row, classify_exists(answer))
        return answers

    def _calls(self, batches: list[SlotBatch]) -> Iterator[list[tuple[SlotBatch, int]]]:
        """Divide the objects into calls. All objects of a call prefer the same memory owner."""
        calls: dict[tuple[str, ...], list[tuple[SlotBatch, int]]] = {}
        for batch in batches:
            if batch.rows:
                batch.owners = self.context.store.calls.owners_for(batch.job)
                calls.setdefault(batch.owners[:1], []).extend((batch, row) for row in batch.rows)
        for objects in calls.values():
            most = CAREFUL_OBJECTS if self.context.clock() < self._careful_until else len(objects)
            yield from (objects[first : first + most] for first in range(0, len(objects), most))

    def _put(self, objects: list[tuple[SlotBatch, int]]) -> list[int]:
        """Send each object out of its slot. What is refused stays in its batch."""
        first, _ = objects[0]
        staged = [batch.staged(row) for batch, row in objects]
        codes = self.context.store.write(staged, keep=first.job.keep, owners=first.owners)
        stored: defaultdict[SlotBatch, set[int]] = defaultdict(set)
        for (batch, row), code in zip(objects, codes, strict=True):
            if code == 0:
                stored[batch].add(row)
            elif (result := classify_put(code)) is not Result.REFUSED:
                batch.note(row, result)
        for batch, rows in stored.items():
            batch.prove(rows)
        return codes

    def _settle(self, batches: list[SlotBatch], *, makes_room: bool) -> None:
        """After a call, end each batch, or queue it again if the store has refused a part and the retry budget lasts.

        Mooncake makes room within milliseconds of a refusal, and the slot can wait for that.
        """
        last_s = 0.0 if makes_room else max(batch.pause_s for batch in batches)
        pause_s = min(2 * last_s, LONGEST_PAUSE_S) or FIRST_PAUSE_S
        waits = False
        without_room = []
        for batch in batches:
            if not batch.rows:
                self._end(batch, Result.DONE)
            elif batch.slot.motion.goes_on or not batch.progress.goes_well:
                self._end(batch, Result.REFUSED)
            elif pause_s > self._retry_budget_s or batch.progress.has_taken_back:
                without_room.append(batch)
            else:
                batch.pause_s = pause_s
                batch.due = self.context.clock() + pause_s
                waits = True
                self.send_queue.add(batch)
        self._retry_budget_s -= pause_s * waits
        for batch in reversed(without_room):  # a job's first blocks have the first claim
            self._replace_later_blocks(batch)

    def _replace_later_blocks(self, batch: SlotBatch) -> None:
        """The store makes no room. So the job removes later blocks that it has put, which are useless without this batch.

        If there are none, the batch ends as refused.
        """
        batch.rows.sort(key=batch.positions.__getitem__)
        progress, first = batch.progress, batch.positions[batch.rows[0]]
        later = [p for p in batch.group.positions if p > first and progress.has_put(p)][-len(batch.rows) :]
        gone = self.context.store.remove_unused([progress.keys[p] for p in later]) if later else []
        if any(gone):
            progress.take_back(list(compress(later, gone)))
            self.send_queue.add(batch)
        else:
            self._end(batch, Result.REFUSED)

    # -- ends ------------------------------------------------------------------

    def lost(self, batches: list[SlotBatch]) -> None:
        """End the batches that the sending thread had when it died. Nobody knows which of their objects were stored."""
        for batch in batches:
            self._end(batch, Result.INDETERMINATE)

    def give_up_waiting(self) -> int:
        """Fail all queued batches, because no thread will send them. Returns their number."""
        left = self.send_queue.drain()
        for batch in left:
            self._end(batch, Result.FAILED)
        return len(left)

    def _end(self, batch: SlotBatch, result: Result) -> None:
        """The batch is over, with `result` for what it still holds. A slot whose bytes may still move is quarantined."""
        if batch.over:
            return
        batch.over = True
        batch.progress.worsen(result)
        if batch.slot.motion.goes_on or batch.progress.is_suspect or not self._lend(batch):
            self.staging.release(batch.slot)
        self._end_batch(batch.progress)

    def _lend(self, batch: SlotBatch) -> bool:
        """Whether the first tier has taken the slot over. A tier without the slot copies from the store's memory later."""
        writable = self._writable_keepers(batch.job)
        is_lent = bool(writable) and writable[0].writes.borrow(batch)
        for keeper in writable[1:] if is_lent else writable:
            keeper.write_later(batch)
        return is_lent

    def _end_batch(self, progress: SaveProgress) -> None:
        """Count one batch as ended. The last one ends the job with `RankFinish`.

        The job needs no quarantine, because a late transfer can only read a slot, and not a KV block.
        """
        end = progress.end_batch()
        if end is not None and self.context.ledger.proceed(progress.job.job_id):
            self.context.ledger.finish(progress.job.job_id, *end)

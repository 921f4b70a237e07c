"""The thread that follows up the blocks which a request has used.

It marks their objects in its tier (`marks.py`), and writes missing objects again (`copies.py`). It also returns a loaded object
to the store's memory, if neither a save nor `prefetcher.py` has done so. It may hang in a call to the store, so the writes of
saves have their own thread (`writes.py`).
"""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

from kvledger.protocol import Discard, Job, StepPlan, Use
from kvledger.runtime.clock import real_time, running_time
from kvledger.runtime.times import PUT_TIMEOUT_S
from kvledger.runtime.work_queue import WorkQueue
from kvledger.watched_tier import WatchedTier
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.copies import ask_memory, copy_down, copy_up, read_checked
from kvledger.worker.transfer.keeper.marks import Marks
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.keeper.writes import POLL_S, SLOW_S, SlotWrites
from kvledger.worker.transfer.objects import Named, ObjectGroup, stays_in_memory
from kvledger.worker.transfer.send_queue import SlotBatch
from kvledger.worker.transfer.store.calls import StoreCallError

MOST_WAITING_BLOCKS = 1 << 18
"""Above this the oldest errands are dropped, so that a hung tier does not fill the rank's memory."""
COPY_BYTES = 16 << 20
"""Of one batch of copies between the tiers."""
LOADS_FIRST_S = 2.0
"""So long after a request has ended, its copies wait while the rank loads for other requests."""
SPARE_ROWS_WAIT_S = 5.0
"""Longest wait of a copy for staging rows that the saves do not need."""


class Keeper:
    """Thread-safe. `staging` is the memory of the rank's saves. `is_loading` says whether hits are on their way."""

    def __init__(
        self, context: RankContext, tier: WatchedTier, staging: StagingArea, is_loading: Callable[[], bool]
    ) -> None:
        self._context = context
        self._objects = context.objects
        self._tier = tier
        self._staging = staging
        self._is_loading = is_loading
        self._loads_first_until = 0.0
        self._saved_again = deque[bytes](maxlen=256)
        """The first block of each recent hit that a save will return to the store's memory."""
        self.writes = SlotWrites(tier, staging, context.faults, is_loading)
        self.prefetcher = Prefetcher(context, tier, staging)
        self._marks = Marks(tier.tier, context.objects)
        guard = context.faults.contained("the keeper of a tier")
        self._errands = WorkQueue("keeper", self._work, guard, limit=MOST_WAITING_BLOCKS)

    # -- other threads ---------------------------------------------------------

    def takes_objects(self) -> bool:
        return self._tier.tier.is_writable and not self._tier.rests()

    def before_save(self, job: Job) -> None:
        """In a burst of hits from the tier, the saves of the first hits would take the cores from the other loads."""
        if job.hashes[0] in self._saved_again:
            self.writes.let_loads_pass()

    def write_later(self, batch: SlotBatch) -> None:
        groups = [replace(batch.group, positions=batch.positions)]
        self._add(partial(self._write_missing, batch.job, groups), len(batch.positions))

    def follow(self, plan: StepPlan) -> None:
        for blocks in plan.discard:
            self.discard(blocks)
        for use in plan.uses:
            self.used(use)
        self.prefetcher.follow(plan.prefetches, plan.jobs)

    def load_ended(self, load: Job, bad: Collection[int]) -> None:
        """After a wrong object in any tier, check this tier's copies of all that the load has left out, and remove the wrong ones.

        A power cut tears many files, and a load stops at the first. An object may also have been wrong before it reached any
        tier, and a new save would not replace its other copies.
        """
        self.prefetcher.forget(load)
        if to_save := set(load.from_disk) - load.copy_up:
            self._saved_again.append(load.hashes[min(to_save)])
        if bad and load.job_id in self._context.store.damaged_loads:
            self._add(partial(self._check, load, list(bad)), len(bad))

    def used(self, use: Use) -> None:
        self._add(partial(self._use, use), len(use.names))

    def discard(self, blocks: Discard) -> None:
        """Remove the objects of these blocks. No write of them that still waits is made."""
        keys = self._objects.discarded_keys(blocks)
        self.writes.remove(keys)
        # An earlier errand, or a running prefetch, may copy the objects.
        for step in (
            partial(self._tier.remove, keys),
            partial(self.prefetcher.await_copies, blocks.hashes, PUT_TIMEOUT_S),
            partial(self._context.store.remove, keys),
        ):
            self._errands.put((step, running_time()), size=0)

    def _add(self, work: Callable[[], bool | None], blocks: int) -> None:
        if dropped := self._errands.put((partial(self._tier.run_upkeep, work), running_time()), size=blocks):
            meaning = f"{self._tier.place} is too slow, so some blocks are not copied"
            self._context.faults.record(f"{self._tier.tier.name} behind", meaning, count=len(dropped))

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until all work that the keeper has been given is done."""
        deadline = real_time() + timeout_s
        is_idle = self._errands.wait(timeout_s)
        is_idle = self.prefetcher.wait_idle(max(0.0, deadline - real_time())) and is_idle
        return self.writes.wait(max(0.0, deadline - real_time())) and is_idle

    def close(self, timeout_s: float) -> None:
        """Give the last writes so much time. The thread is not waited for, because the tier may hang."""
        self.prefetcher.close()
        self.wait_idle(timeout_s)
        self.writes.close()
        self._errands.close()

    # -- the keeper's thread ---------------------------------------------------

    def _work(self, errands: list[tuple[Callable[[], object], float]]) -> None:
        ((errand, given_at),) = errands
        self._loads_first_until = given_at + LOADS_FIRST_S
        self.writes.wait(SLOW_S)  # else the errand finds the objects of the last saves missing, and writes them, too
        with contextlib.suppress(StoreCallError):  # counted there
            errand()

    def _check(self, load: Job, positions: Sequence[int]) -> None:
        self._marks.forget()
        for group in self._objects.grouped(load, positions):
            self._each_batch(group, group.positions, partial(read_checked, self._objects, self._tier, load))

    def _use(self, use: Use) -> None:
        """No save can read a loaded state. So a model with states also copies objects of other formats as they are."""
        own = self._objects.key_space.form
        blocks = self._objects.used_blocks(use)
        groups = self._objects.grouped(blocks, self._objects.share_to_save(blocks))
        if self._tier.tier.is_writable and not stays_in_memory(blocks) and self._write_missing(blocks, groups):
            self._marks.mark(blocks, groups)
        loaded = {name for name, tier in self._context.below_memory(use).items() if tier is self._tier}
        self.prefetcher.await_copies(use.from_disk, SLOW_S)
        for group in groups:
            if loaded and (group.form == own or (self._objects.state_groups and not group.form.of)):
                positions = [p for p in group.positions if use.names[p] in loaded]
                only_below = ask_memory(self._context, blocks, positions, has=False)
                self._each_batch(group, only_below, partial(copy_up, self._context, self._tier, blocks))

    def _write_missing(self, blocks: Named, groups: Sequence[ObjectGroup]) -> bool:
        """Mark the objects, and copy those that only the store's memory has. False if there were no such objects."""
        self.writes.let_loads_pass()
        missing = self._marks.mark(blocks, groups)
        has_copied = False
        for group in groups:
            if missing and group.form == self._objects.key_space.form:
                only_above = ask_memory(self._context, blocks, [p for p in group.positions if p in missing], has=True)
                self._each_batch(group, only_above, partial(copy_down, self._context, self._tier, blocks))
                has_copied |= bool(only_above)
        return has_copied

    def _each_batch(self, group: ObjectGroup, left: Sequence[int], work: Callable[[ObjectGroup, Slot], object]) -> None:
        """A copy reads and writes within `Tier.copying`, so it cannot bring back what `kvledger clear` has removed."""
        most = max(1, min(COPY_BYTES // group.layout.object_bytes, self._staging.batch_objects))
        while left and (slot := self._spare_rows(min(most, len(left)))) is not None:
            try:
                with self._tier.tier.copying() as allowed:
                    if allowed:
                        work(replace(group, positions=left[: len(slot.rows)]), slot)
            finally:
                self._staging.release(slot)
            if slot.motion.goes_on:
                raise StoreCallError
            left = left[len(slot.rows) :]

    def _spare_rows(self, most: int) -> Slot | None:
        """The slots of new saves come first."""
        deadline = running_time() + SPARE_ROWS_WAIT_S
        while not self._errands.is_closed and running_time() < deadline:
            loads_first = self._is_loading() and running_time() < self._loads_first_until
            if not loads_first and (slot := self._staging.take_spare(most)) is not None:
                return slot
            time.sleep(POLL_S)
        return None

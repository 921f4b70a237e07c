"""The thread that follows up the blocks which a request has used.

It marks their files (`marks.py`), writes missing files again, and returns what was loaded from the folder to the store's memory
(`copies.py`). It may hang in a call to the store, so the files of saves have their own thread (`file_writes.py`).
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Literal

from kvledger.cache.mapped import Mapped
from kvledger.clock import real_time, running_time
from kvledger.protocol import Job, Kind, Use
from kvledger.work_queue import WorkQueue
from kvledger.worker.fence import Fence
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.batch import Batch, JobRun
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.copies import copy, read_checked
from kvledger.worker.transfer.keeper.file_writes import POLL_S, SLOW_S, FileWrites
from kvledger.worker.transfer.keeper.marks import Marks
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.save.send_queue import SlotBatch
from kvledger.worker.transfer.tiers.calls import StoreCallError
from kvledger.worker.transfer.tiers.folder import FolderTier

MOST_WAITING_BLOCKS = 1 << 18
"""Above this the oldest errands are dropped, so that a hung disk does not fill the rank's memory."""
COPY_BYTES = 16 << 20
"""Of one batch of copies between the tiers."""
KEYS_PER_QUESTION = 512
LOADS_FIRST_S = 2.0
"""So long after a request has ended, its copies wait while the rank loads for other requests."""
SPARE_ROWS_WAIT_S = 5.0
"""Longest wait of a copy for staging rows that the saves do not need."""


@dataclass(slots=True)
class _Errand:
    """Blocks whose files shall be brought up to date, checked or removed. `job` only names the blocks."""

    job: Job
    positions: Collection[int] | None = None
    """None: this rank's whole share of the job."""
    from_disk: Collection[bytes] = ()
    task: Literal["use", "check", "remove"] = "use"
    given_at: float = field(default_factory=running_time)


class FolderKeeper:
    """Thread-safe. `staging` is the memory of the rank's saves. `is_loading` says whether hits are on their way."""

    def __init__(
        self, context: RankContext, tier: FolderTier, staging: StagingArea, is_loading: Callable[[], bool]
    ) -> None:
        self._context = context
        self._tier = tier
        self._staging = staging
        self._is_loading = is_loading
        self._writes = FileWrites(tier, staging, context.faults, is_loading)
        self._marks = Marks(tier.folder, context.objects)
        guard = context.faults.contained("the keeper of the folder")
        self._errands = WorkQueue("keeper", self._work, guard, limit=MOST_WAITING_BLOCKS)

    # -- other threads ---------------------------------------------------------

    def take_over(self, batch: SlotBatch) -> bool:
        """A save is done with this batch. True if the keeper has taken its slot, and will give the slot back."""
        if self._writes.borrow(batch):
            return True
        self._add(_Errand(batch.job, positions=frozenset(batch.positions)))
        return False

    def take_instead(self, batch: SlotBatch) -> bool:
        """The same if no other tier has the objects. The save then waits for a disk that is only busy."""
        return self._writes.borrow(batch, self._tier.silence_timeout_s)

    def load_failed(self, load: Job, bad: Collection[int]) -> None:
        """A power cut tears many files, and a load stops at the first. So the files that it has left out are checked now."""
        if load.job_id in self._tier.damaged_jobs:
            self._add(_Errand(load, positions=set(bad).intersection(load.from_disk), task="check"))

    def used(self, use: Use) -> None:
        others = {name: (number, of) for name, number, of in use.forms}
        own = self._context.objects.key_space.form
        forms = tuple(others.get(name, own) for name in use.names) if others else ()
        job = Job(0, Kind.STORE, 0, (0,) * len(use.names), use.names, use.epoch, forms=forms, home=use.names[0])
        self._add(_Errand(job, from_disk=frozenset(use.from_disk)))

    def discard(self, job: Job) -> None:
        """Remove the files of a save. No write of them that still waits is made."""
        self._writes.remove(self._context.objects.object_keys(job))
        self._errands.put(_Errand(job, task="remove"), size=0)

    def _add(self, errand: _Errand) -> None:
        if dropped := self._errands.put(errand, size=len(errand.positions or errand.job.hashes)):
            meaning = "the disk is too slow, so some blocks get no file"
            self._context.faults.record("disk behind", meaning, count=len(dropped))

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until all work that the keeper has been given is done."""
        deadline = real_time() + timeout_s
        is_idle = self._errands.wait(timeout_s)
        return self._writes.wait(max(0.0, deadline - real_time())) and is_idle

    def close(self, timeout_s: float) -> None:
        """Give the last files so much time. The thread is not waited for, because the disk may hang."""
        self.wait_idle(timeout_s)
        self._writes.close()
        self._errands.close()

    # -- the keeper's thread ---------------------------------------------------

    def _work(self, errands: list[_Errand]) -> None:
        (errand,) = errands
        self._writes.wait(SLOW_S)  # else the errand finds the files of the last saves missing, and writes them, too
        job, objects = errand.job, self._context.objects
        keys = Mapped(cache(partial(objects.object_key, job)), range(len(job.hashes)))  # a turn needs few of its keys
        run = JobRun(job, Fence(None), keys, objects.object_groups(job))
        if errand.positions is not None:
            run.groups = [_only(group, [p for p in group.positions if p in errand.positions]) for group in run.groups]
        if errand.task == "remove":  # once more, because an earlier errand may have copied the objects
            self._tier.remove(keys[:])
            self._context.store.remove(keys[:])
            return
        try:
            if self._tier.is_well():
                self._writes.open()
                (self._check if errand.task == "check" else self._use)(errand, run)
        except StoreCallError:  # counted there
            return
        except OSError as error:
            self._tier.failed(error)

    def _check(self, errand: _Errand, run: JobRun) -> None:
        self._marks.forget()
        for group in run.groups:
            self._each_batch(errand, run, group, partial(read_checked, self._context.objects, self._tier))

    def _use(self, errand: _Errand, run: JobRun) -> None:
        job, context = run.job, self._context
        self._writes.let_loads_pass()
        missing = self._marks.mark(job, run.keys, run.groups)
        if not missing and not errand.from_disk:
            return
        written = 0
        for group in (group for group in run.groups if group.form == context.objects.key_space.form):
            in_memory = self._with_answer(1, run, [p for p in group.positions if p in missing])
            to_folder = partial(copy, context.objects, [context.shared, context.store], self._tier, ())
            self._each_batch(errand, run, _only(group, in_memory), to_folder)
            written += len(in_memory)
            loaded = [p for p in group.positions if job.hashes[p] in errand.from_disk and p not in missing]
            if only_files := self._with_answer(0, run, loaded):
                owners = context.store.calls.owners_for(job)
                to_memory = partial(copy, context.objects, [self._tier], context.store, owners)
                self._each_batch(errand, run, _only(group, only_files), to_memory)
        if written and errand.positions is None:
            self._marks.mark(job, run.keys, run.groups)

    def _with_answer(self, wanted: int, run: JobRun, positions: Sequence[int]) -> list[int]:
        """The positions whose objects the store's memory has (1), or lacks (0). None of them while the store is away."""
        found: list[int] = []
        for first in range(0, len(positions), KEYS_PER_QUESTION):
            if self._context.store_health.is_away:
                break
            some = positions[first : first + KEYS_PER_QUESTION]
            answers = self._context.store.has([run.keys[p] for p in some])
            found += [p for p, answer in zip(some, answers, strict=True) if answer == wanted]
        return found

    def _each_batch(self, errand: _Errand, run: JobRun, group: ObjectGroup, work: Callable[[Batch], object]) -> None:
        """A copy reads and writes within `Folder.copying`, so it cannot bring back what `kvledger clear` has removed."""
        left = group.positions
        most = max(1, min(COPY_BYTES // group.layout.object_bytes, self._staging.batch_objects))
        while left and (slot := self._spare_rows(min(most, len(left)), errand)) is not None:
            positions, left = left[: len(slot.rows)], left[len(slot.rows) :]
            try:
                with self._tier.folder.copying() as allowed:
                    if allowed:
                        work(Batch(run, group, positions, slot))
            finally:
                self._staging.release(slot)
            if slot.motion.goes_on or run.store_down:
                raise StoreCallError

    def _spare_rows(self, most: int, errand: _Errand) -> Slot | None:
        """The slots of new saves come first."""
        deadline = running_time() + SPARE_ROWS_WAIT_S
        while not self._errands.is_closed and running_time() < deadline:
            loads_first = self._is_loading() and running_time() < errand.given_at + LOADS_FIRST_S
            if not loads_first and (slot := self._staging.take_spare(most)) is not None:
                return slot
            time.sleep(POLL_S)
        return None


def _only(group: ObjectGroup, positions: Sequence[int]) -> ObjectGroup:
    return replace(group, positions=positions)

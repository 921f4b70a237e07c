"""The thread of a rank that keeps the folder up to date. Nothing waits for it, so a slow or hung disk costs only its own hits.

It writes the files of saves (`file_writes.py`). For the blocks that a request has used, it marks the files as used, writes
missing files again, and returns what was loaded from the folder to the store's memory (`tier_copies.py`).

The model `DiskTier` calls this thread the keeper. It has nothing to do with the option `keep`.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace

from kvledger.protocol import Job, Kind, Use
from kvledger.worker.fence import Fence
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.batch import Batch, JobRun
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.copies import copy
from kvledger.worker.transfer.keeper.file_writes import POLL_S, FileWrites
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.save.send_queue import SlotBatch
from kvledger.worker.transfer.tiers.calls import StoreCallError
from kvledger.worker.transfer.tiers.folder import FolderTier
from kvledger.worker.transfer.tiers.interface import Tier

MOST_WAITING_BLOCKS = 1 << 18
"""Above this the oldest errands are dropped, so that a hung disk does not fill the rank's memory."""
COPY_BYTES = 16 << 20
"""Of one batch of copies between the tiers."""
KEYS_PER_QUESTION = 512
LOADS_FIRST_S = 2.0
"""So long after a request has ended, its copies wait while the rank loads for other requests."""
SPARE_ROWS_WAIT_S = 5.0
"""Longest wait of a copy for staging rows that the saves do not need."""
SLOW_S = 10.0


@dataclass(slots=True)
class _Errand:
    """Blocks whose files shall be brought up to date, or removed. `job` only names the blocks."""

    job: Job
    positions: Collection[int] | None = None
    """None: this rank's whole share of the job."""
    from_disk: Collection[bytes] = ()
    remove: bool = False
    given_at: float = field(default_factory=time.monotonic)

    @property
    def blocks(self) -> int:
        return len(self.positions or self.job.hashes)


class FolderKeeper:
    """Thread-safe. `staging` is the memory of the rank's saves. `is_loading` says whether hits are on their way."""

    def __init__(
        self, context: RankContext, tier: FolderTier, staging: StagingArea, is_loading: Callable[[], bool]
    ) -> None:
        self._context = context
        self._tier = tier
        self._folder = tier.folder
        self._staging = staging
        self._is_loading = is_loading
        self._writes = FileWrites(tier, staging, is_loading)
        self._changed = threading.Condition()
        self._errands: deque[_Errand] = deque()
        self._waiting_blocks = 0
        self._moved_at = math.inf
        """When the thread last made progress; infinite while it has no work."""
        self._is_open = False
        self._closed = False

    def start(self) -> None:
        threading.Thread(target=self._run, name="kvledger-keeper", daemon=True).start()

    # -- other threads ---------------------------------------------------------

    def take_over(self, batch: SlotBatch) -> bool:
        """A save is done with this batch. True if the keeper has taken its slot, and will give the slot back."""
        with self._changed:
            if not self._closed and self._writes.borrow(batch):
                self._changed.notify_all()
                return True
        self._add(_Errand(batch.job, positions=frozenset(batch.positions)))
        return False

    def used(self, use: Use) -> None:
        others = {name: (number, of) for name, number, of in use.forms}
        own = self._context.objects.key_space.form
        forms = tuple(others.get(name, own) for name in use.names) if others else ()
        job = Job(0, Kind.STORE, 0, (0,) * len(use.names), use.names, use.epoch, forms=forms, home=use.names[0])
        self._add(_Errand(job, from_disk=frozenset(use.from_disk)))

    def discard(self, job: Job) -> None:
        """Remove the files of a save. No write of them that still waits is made."""
        self._add(_Errand(job, remove=True))

    def _add(self, errand: _Errand) -> None:
        with self._changed:
            self._errands.append(errand)
            self._waiting_blocks += errand.blocks
            for _ in range(len(self._errands)):
                if self._waiting_blocks <= MOST_WAITING_BLOCKS:
                    break
                oldest = self._errands.popleft()
                if oldest.remove:
                    self._errands.append(oldest)
                else:
                    self._waiting_blocks -= oldest.blocks
                    self._context.faults.record("disk behind", "the disk is too slow, so some blocks get no file")
            self._changed.notify_all()
            is_slow = time.monotonic() > self._moved_at + SLOW_S
        if is_slow:
            meaning = (
                f"a write to {self._folder.root} has taken more than {SLOW_S:g} s; this costs hits; check that disk"
            )
            self._context.faults.record("disk slow", meaning)

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until all work that the keeper has been given is done."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._has_work() and self._moved_at == math.inf, timeout_s)

    def close(self, timeout_s: float) -> None:
        """Give the last files so much time. The thread is not waited for, because the disk may hang."""
        self.wait_idle(timeout_s)
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    # -- the keeper's thread ---------------------------------------------------

    def _has_work(self) -> bool:
        return bool(self._errands or self._writes)

    def _run(self) -> None:
        with self._context.faults.contained("the keeper of the folder"):
            self._work(None)  # opens the folder before the first save
        while True:
            with self._changed:
                if not self._has_work():
                    self._moved_at = math.inf
                    self._changed.notify_all()
                self._changed.wait_for(lambda: self._closed or self._has_work())
                if self._closed:
                    return
                self._moved_at = time.monotonic()
                errand = self._errands.popleft() if self._errands else None
                self._waiting_blocks -= errand.blocks if errand else 0
            with self._context.faults.contained("the keeper of the folder"):
                self._work(errand)

    def _work(self, errand: _Errand | None) -> None:
        if errand is not None and errand.remove:
            self._writes.drop_waiting()  # a write that fails must not keep the removal from running
        elif not self._tier.is_well():
            self._writes.drop_waiting()
            return
        try:
            self._open()
            self._writes.write_waiting()
            if errand is not None:
                self._do(errand)
            self._folder.tidy()
        except StoreCallError:  # counted there
            return
        except OSError as error:
            self._tier.failed(error)
            self._writes.drop_waiting()

    def _open(self) -> None:
        if not self._is_open:
            self._folder.open()
            self._writes.note_clear()
            self._is_open = True

    def _do(self, errand: _Errand) -> None:
        job, context = errand.job, self._context
        keys, groups = context.objects.object_keys(job), context.objects.object_groups(job)
        if errand.positions is not None:
            groups = [_only(group, [p for p in group.positions if p in errand.positions]) for group in groups]
        if errand.remove:
            self._tier.remove(keys)
            context.store.remove(keys)  # a copy may have put the objects back since the rank removed them
            return
        self._writes.let_loads_pass()
        missing = self._touch(job, keys, groups)
        written = 0
        for group in (group for group in groups if group.form == context.objects.key_space.form):
            without_file = [p for p in group.positions if p in missing]
            in_memory = self._with_answer(1, keys, without_file)
            self._copy(errand, keys, _only(group, in_memory), [context.shared, context.store], self._tier)
            written += len(in_memory)
            loaded = [p for p in group.positions if job.hashes[p] in errand.from_disk and p not in missing]
            self._copy(errand, keys, _only(group, self._with_answer(0, keys, loaded)), [self._tier], context.store)
        if written and errand.positions is None:
            self._touch(job, keys, groups)

    def _touch(self, job: Job, keys: Sequence[str], groups: Sequence[ObjectGroup]) -> set[int]:
        """Mark the files as used, and return the positions without a file.

        A block is of no use without the blocks before it. So the first block is marked last, and is the last to be deleted.
        """
        missing = set()
        of_other_sizes = {p for group in groups if group.form.of for p in group.positions}
        for position in sorted((p for group in groups for p in group.positions), reverse=True):
            if position in of_other_sizes:
                for key, _, _ in self._context.objects.sources(job, position):
                    self._folder.touch(key)
            elif not self._folder.touch(keys[position]):
                missing.add(position)
        return missing

    def _with_answer(self, wanted: int, keys: Sequence[str], positions: Sequence[int]) -> list[int]:
        """The positions whose objects the store's memory has (1), or lacks (0)."""
        found: list[int] = []
        for first in range(0, len(positions), KEYS_PER_QUESTION):
            some = positions[first : first + KEYS_PER_QUESTION]
            answers = self._context.store.has([keys[p] for p in some])
            found += [p for p, answer in zip(some, answers, strict=True) if answer == wanted]
        return found

    def _copy(
        self, errand: _Errand, keys: Sequence[str], group: ObjectGroup, sources: Sequence[Tier], target: Tier
    ) -> None:
        """Copy the group's objects batch by batch. The slots of new saves come first."""
        left = group.positions
        most = max(1, min(COPY_BYTES // group.layout.object_bytes, self._staging.batch_objects))
        while left and (slot := self._spare_rows(min(most, len(left)), errand)) is not None:
            positions, left = left[: len(slot.rows)], left[len(slot.rows) :]
            batch = Batch(JobRun(errand.job, Fence(None), list(keys), [group]), group, positions, slot)
            try:
                with self._folder.copying() as allowed:
                    if allowed:
                        copy(
                            self._context.objects,
                            sources,
                            target,
                            self._context.store.calls.owners_for(errand.job),
                            batch,
                        )
            finally:
                self._staging.release(slot)
            if slot.motion.goes_on:
                raise StoreCallError

    def _spare_rows(self, most: int, errand: _Errand) -> Slot | None:
        deadline = time.monotonic() + SPARE_ROWS_WAIT_S
        while not self._closed and time.monotonic() < deadline:
            self._moved_at = time.monotonic()
            self._writes.write_waiting()
            loads_first = self._is_loading() and time.monotonic() < errand.given_at + LOADS_FIRST_S
            if not loads_first and (slot := self._staging.take_spare(most)) is not None:
                return slot
            time.sleep(POLL_S)
        return None


def _only(group: ObjectGroup, positions: Sequence[int]) -> ObjectGroup:
    return replace(group, positions=positions)

"""Objects that have been copied out of their blocks and wait in staging slots for the store to take them.

One thread copies and adds, another takes and sends; a batch that the store had no room for comes back for another try.
"""

import bisect
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvledger.protocol import Job, Result
from kvledger.runtime.clock import running_time
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Staged
from kvledger.worker.transfer.codec import pack_row
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.outcome import Outcome


class SaveProgress:
    """This rank's share of a save from its first copied block to its last batch. Thread-safe.

    The two threads end it together: whichever ends last, the copying or the last batch, reports the job.
    """

    def __init__(self, job: Job, share: Sequence[int]) -> None:
        self.job = job
        self.share = share
        self.keys: Sequence[str] = ()
        """By position, from the first copy on."""
        self.stored: dict[int, int] = {}
        """By position: the store's answer to whether it has the object. The first batch asks for the whole job."""
        self.is_suspect = False
        """Whether a note has refused the job. No tier gets its objects then."""
        self.has_taken_back = False
        """Whether the job has removed objects to make room. The room that it makes itself earns it no further waits."""
        self._outcome = Outcome(set(share))
        self._open = 1  # the copying, and each batch that is not over
        self._lock = threading.Lock()

    @property
    def goes_well(self) -> bool:
        """Whether it makes sense to copy and send more of it: a refused object says nothing about the others."""
        return self._outcome.result <= Result.REFUSED

    def begin_batch(self) -> None:
        """One more batch."""
        with self._lock:
            self._open += 1

    def note(self, position: int, result: Result) -> None:
        """One object's result."""
        with self._lock:
            self._outcome.note(position, result)

    def prove(self, positions: Sequence[int]) -> None:
        """These objects are stored."""
        with self._lock:
            self._outcome.prove(positions)

    def has_put(self, position: int) -> bool:
        """Whether the object is stored, and was not before this job."""
        return self.stored[position] == 0 and position not in self._outcome.unproven

    def take_back(self, positions: Sequence[int]) -> None:
        """The job has removed these objects again, so they count as refused."""
        with self._lock:
            self.has_taken_back = True
            self._outcome.unproven.update(positions)
            self._outcome.worsen(Result.REFUSED)

    def worsen(self, result: Result) -> None:
        """Something went wrong for the whole job."""
        with self._lock:
            self._outcome.worsen(result)

    def end_batch(self) -> tuple[Result, tuple[int, ...]] | None:
        """A batch, or the copying, is over; result and bad positions of the job if nothing else is open."""
        with self._lock:
            self._open -= 1
            return self._outcome.close() if self._open == 0 else None


@dataclass(slots=True, eq=False)
class SlotBatch:
    """Objects of one job and cache group that lie in one slot. Row i of the slot is the job's position `positions[i]`."""

    progress: SaveProgress
    positions: Sequence[int]
    keys: list[str]
    slot: Slot
    group: ObjectGroup
    rows: list[int] = field(default_factory=list)
    """Rows that still have to be sent."""
    packed: dict[int, int] = field(default_factory=dict)
    """The stored size of each row that is ready."""
    owners: tuple[str, ...] = ()
    """The memory owners that the put prefers."""
    due: float = 0.0
    """When to try (again)."""
    pause_s: float = 0.0
    """How long it has waited before this try."""
    over: bool = False

    def __post_init__(self) -> None:
        self.rows = list(range(len(self.keys)))

    @property
    def job(self) -> Job:
        """Whose objects these are."""
        return self.progress.job

    @property
    def order(self) -> tuple[int, int]:
        """Its place among batches: the oldest job first, and within a job the last blocks first."""
        return self.job.job_id, -self.positions[0]

    def staged(self, row: int) -> Staged:
        """The object to send or write. A row is packed only now, because now it holds up no KV block."""
        if row not in self.packed:
            self.packed[row] = pack_row(self.group, self.slot, row, self.keys[row])
        return Staged(self.keys[row], self.slot, row, self.packed[row])

    def prove(self, rows: set[int]) -> None:
        """The objects of these rows are stored."""
        self.rows = [row for row in self.rows if row not in rows]
        self.progress.prove([self.positions[row] for row in rows])

    def note(self, row: int, result: Result) -> None:
        """The row's object has its result, and is not sent (again)."""
        self.rows.remove(row)
        self.progress.note(self.positions[row], result)


class SendQueue:
    """Batches in the order of their jobs, also those that come back. Thread-safe.

    While the first waits for its time, so do the others: a store that has no room has none for them either, and what is
    sent last is what it keeps longest. Sent out of order, the blocks of old prompts would drive out those of young ones.
    """

    def __init__(self, clock: Callable[[], float] = running_time) -> None:
        self._clock = clock
        self._waiting: list[SlotBatch] = []
        self._changed = threading.Condition()

    def add(self, batch: SlotBatch) -> None:
        """A new batch, or one that is to be tried again when it is due."""
        with self._changed:
            bisect.insort(self._waiting, batch, key=lambda p: p.order)
            self._changed.notify_all()

    def take(self, most: int, stopping: Callable[[], bool]) -> list[SlotBatch] | None:
        """Wait for batches that are due and take as many as have `most` objects together, at least one, all to be kept or
        none; None when `stopping()`."""
        with self._changed:
            while not stopping():
                taken = self._first(most)
                if taken:
                    del self._waiting[: len(taken)]
                    return taken
                # A batch that is not due yet is looked at again soon, whatever clock it goes by.
                self._changed.wait(0.01 if self._waiting else 1.0)
            return None

    def _first(self, most: int) -> list[SlotBatch]:
        now = self._clock()
        taken: list[SlotBatch] = []
        for batch in self._waiting:
            most -= len(batch.rows)
            if batch.due > now or (taken and (most < 0 or batch.job.keep != taken[0].job.keep)):
                break
            taken.append(batch)
        return taken

    def waiting(self) -> list[SlotBatch]:
        """What has not been taken yet."""
        with self._changed:
            return list(self._waiting)

    def drain(self) -> list[SlotBatch]:
        """Take everything: nobody will send it."""
        with self._changed:
            left, self._waiting = self._waiting, []
            return left

    def wake(self) -> None:
        """Make a waiting thread look at its stop flag."""
        with self._changed:
            self._changed.notify_all()

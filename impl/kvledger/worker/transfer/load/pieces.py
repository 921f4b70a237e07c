"""The pieces that wait for the threads of one tier, or of the store's memory.

A job is cut into pieces, and each free thread takes the next piece. So one thread fetches while another checks or copies into
blocks, and a short hit passes a long one. `queue.py` holds the lock for everything here.
"""

import itertools
from collections import deque
from collections.abc import Container, Iterator
from dataclasses import dataclass, field, replace

from kvledger.worker.transfer.base import Transfer
from kvledger.worker.transfer.batch import JobRun
from kvledger.worker.transfer.objects import ObjectGroup

MOST_BATCHES = 3
"""In one piece of a long job. Each piece costs interpreter time, but a short hit must wait for a piece to end."""
MOST_OBJECTS = 256
"""In one piece, except in a long job for a GPU. A piece copies nothing until all its objects are located. Longer answers of
the master also start Python's garbage collector, which then reads all tokens of the new request."""
OLDEST_EVERY = 4
"""Each fourth piece is the oldest job's, so that short hits cannot starve a long one."""


@dataclass(slots=True, eq=False)
class Part:
    """What one tier loads of a job. `run` is the whole job, and `blocks` counts the blocks of the waiting pieces."""

    run: JobRun
    waiting: deque[ObjectGroup] = field(default_factory=deque)
    blocks: int = 0
    running: int = 0

    def drop_waiting(self) -> None:
        self.waiting.clear()
        self.blocks = 0


@dataclass(slots=True, eq=False)
class LoadPiece:
    """What one thread moves at a time."""

    run: JobRun
    pieces: "Pieces"
    part: Part
    over: bool = False


class Pieces:
    """A piece has at most `batch_bytes` bytes, or one object. In a long job, a piece is a few batches."""

    def __init__(self, load: Transfer, *, threads_per_job: int, batch_bytes: int) -> None:
        self.load = load
        self.parts: dict[int, Part] = {}
        """By job id, oldest first. Each part has a piece that waits or runs."""
        self._threads_per_job = threads_per_job
        self._batch_bytes = batch_bytes
        self._turns = itertools.count(1)

    def add(self, run: JobRun, positions: Container[int]) -> None:
        """This tier loads these positions of the job."""
        for group in run.groups:
            if chosen := [position for position in group.positions if position in positions]:
                part = self.parts.setdefault(run.job.job_id, Part(run))
                part.waiting.extend(self._cut(replace(group, positions=chosen)))
                part.blocks += len(chosen)

    def ready(self) -> list[Part]:
        """The parts that a free thread may work on."""
        return [part for part in self.parts.values() if part.waiting and part.running < self._threads_per_job]

    def next_piece(self) -> LoadPiece | None:
        if not (ready := self.ready()):
            return None
        part = min(ready, key=lambda one: one.blocks) if next(self._turns) % OLDEST_EVERY else ready[0]
        group, whole = part.waiting.popleft(), part.run
        part.blocks -= len(group.positions)
        part.running += 1
        return LoadPiece(JobRun(whole.job, whole.fence, whole.keys, [group]), self, part)

    def _cut(self, group: ObjectGroup) -> Iterator[ObjectGroup]:
        for first, end in itertools.pairwise(self._bounds(group)):
            yield replace(group, positions=group.positions[first:end])

    def _bounds(self, group: ObjectGroup) -> list[int]:
        most = max(1, min(self.load.batch_objects, self._batch_bytes // group.layout.object_bytes))
        total, threads = len(group.positions), self._threads_per_job
        if group.layout.via_buffer and total > threads * most:
            # Each batch for a GPU costs much interpreter time, so a long job has large and whole batches.
            share, batch = -(-total // threads), max(most, self.load.long_batch)
            size = min(MOST_BATCHES, share // batch) * batch or share
            return [*range(0, total, size), total]
        count = -(-total // most)
        if count > 2 * threads:
            count = max(2 * threads, -(-count // MOST_BATCHES))
        count = max(count, -(-total // MOST_OBJECTS))
        if count > 1:  # each thread gets as many equal pieces, so no thread ends long after the others
            count = min(total, count + -count % threads)
        return [total * number // count for number in range(count + 1)]

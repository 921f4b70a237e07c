"""Staged loads as a pipeline: a job is cut into pieces, and each free thread takes the next piece.

So one thread fetches while another checks or copies into blocks, and a short hit passes a long one.
A job is reported when its last running piece has ended. After a failed piece no further piece of that job starts.
"""

import itertools
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from kvledger.protocol import Job, Kind, Result
from kvledger.worker.fence import Fence
from kvledger.worker.transfer.base import JobRun, Transfer
from kvledger.worker.transfer.context import ObjectGroup

LOOK_AHEAD = 32
"""Most jobs that a short job passes. Each of them must start first, and then vLLM cannot cancel it any more."""
MOST_BATCHES = 3
"""In one piece of a long job. Each piece costs interpreter time, but a short hit must wait for a piece to end."""
OLDEST_EVERY = 4
"""Each fourth piece is the oldest job's, so that short hits cannot starve a long one."""


@dataclass(slots=True, eq=False)
class _Started:
    """`blocks` are those of the waiting pieces."""

    run: JobRun
    waiting: deque[ObjectGroup]
    blocks: int
    running: int = 0


@dataclass(slots=True, eq=False)
class LoadPiece:
    """What one thread moves at a time."""

    run: JobRun
    load: _Started
    over: bool = False


class LoadQueue:
    """Thread-safe. A piece is one batch, or a few in a long job. A batch has at most `batch_bytes` bytes, or one object."""

    def __init__(self, load: Transfer, fence_of: Callable[[int], Fence], *, threads: int, batch_bytes: int) -> None:
        self._load = load
        self._ledger = load.context.ledger
        self._fence_of = fence_of
        self._threads_per_job = max(2, threads - 1)  # a job on a slow memory owner leaves a thread to the others
        self._batch_bytes = batch_bytes
        self._lock = threading.Lock()
        self._started: list[_Started] = []
        self._starts = 0
        self._turns = itertools.count(1)

    def take(self, stopping: Callable[[], bool]) -> LoadPiece | None:
        """Wait for the next piece. None when `stopping()`."""
        while not stopping():
            with self._lock:
                piece, starts = self._next(), self._starts
            if piece is not None:
                return piece
            self._ledger.wait_queued(Kind.LOAD, lambda seen=starts: stopping() or self._starts != seen)  # type: ignore[misc]
        return None

    def run(self, piece: LoadPiece) -> None:
        self._load.attempt(piece.run)
        self._end(piece)

    def lost(self, piece: LoadPiece) -> None:
        """The thread has died in this piece."""
        piece.run.outcome.worsen(Result.INDETERMINATE)
        self._end(piece)

    def give_up_waiting(self) -> None:
        """No thread will take the waiting pieces, so their jobs fail."""
        with self._lock:
            for load in list(self._started):
                load.waiting.clear()
                self._report_if_over(load)

    def _next(self) -> LoadPiece | None:
        queued = self._ledger.queued_blocks(Kind.LOAD, max(1, LOOK_AHEAD - len(self._started)))
        if queued and all(min(queued) < load.blocks for load in self._ready()):
            for _ in range(queued.index(min(queued)) + 1):  # `RankStart` takes the jobs in their order
                if (job := self._ledger.start(Kind.LOAD)) is not None:
                    self._start(job)
        if not (ready := self._ready()):
            return None
        load = min(ready, key=lambda one: one.blocks) if next(self._turns) % OLDEST_EVERY else ready[0]
        group, whole = load.waiting.popleft(), load.run
        load.blocks -= len(group.positions)
        load.running += 1
        return LoadPiece(JobRun(whole.job, whole.fence, whole.keys, [group]), load)

    def _ready(self) -> list[_Started]:
        return [load for load in self._started if load.waiting and load.running < self._threads_per_job]

    def _start(self, job: Job) -> None:
        try:
            run = self._load.begin(job, self._fence_of(job.job_id))
        except BaseException:
            self._ledger.give_up(job.job_id)
            raise
        load = _Started(run, deque(self._cut(run) if run.outcome.result is Result.DONE else ()), len(job.hashes))
        self._started.append(load)
        self._report_if_over(load)
        if sum(len(one.waiting) for one in self._started) > 1:
            self._starts += 1
            self._ledger.wake(Kind.LOAD)

    def _cut(self, run: JobRun) -> Iterator[ObjectGroup]:
        for group in run.groups:
            most = max(1, min(self._load.batch_objects, self._batch_bytes // group.layout.object_bytes))
            total = len(group.positions)
            count, threads = -(-total // most), self._threads_per_job
            if count > 2 * threads:
                count = max(2 * threads, -(-count // MOST_BATCHES))
            if count > 1:  # each thread gets as many equal pieces, so no thread ends long after the others
                count = min(total, count + -count % threads)
            for first, end in itertools.pairwise(total * number // count for number in range(count + 1)):
                yield replace(group, positions=group.positions[first:end])

    def _end(self, piece: LoadPiece) -> None:
        with self._lock:
            if piece.over:
                return
            piece.over, load = True, piece.load
            load.running -= 1
            load.run.absorb(piece.run)
            # This call also ends the thread's guard, and shows that the jobs which wait for a thread are not stuck.
            for one in [one for one in self._started if one is load or not one.running]:
                one.run.given_up |= not self._ledger.proceed(one.run.job.job_id)
                if one.run.given_up or one.run.outcome.result is not Result.DONE:
                    one.waiting.clear()
                self._report_if_over(one)

    def _report_if_over(self, load: _Started) -> None:
        if not load.waiting and not load.running:
            self._started.remove(load)
            self._load.end(load.run)

"""Starts staged loads, divides each between the store's memory and the tiers, and reports it when its last piece has ended.

Each tier has its own threads and pieces (`pieces.py`), so a slow disk keeps no hit from memory waiting. After a failed piece
its tier starts no further piece of that job. The other tiers go on, because vLLM can use the blocks before the first bad block.
"""

import threading
from collections.abc import Callable, Mapping

from kvledger.protocol import Job, Kind, Result
from kvledger.watched_tier import WatchedTier
from kvledger.worker.fence import Fence
from kvledger.worker.transfer.base import Transfer
from kvledger.worker.transfer.batch import JobRun
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.pieces import LoadPiece, Part, Pieces

LOOK_AHEAD = 32
"""Most jobs that a short job passes. Each of them must start first, and then vLLM cannot cancel it any more."""


class LoadQueue:
    """Hands the pieces of a rank's staged loads to its threads, and lets short jobs go first.

    The threads for the store's memory call `take`, and each tier's threads call `take_from`. The former start all jobs,
    also those that only read lower tiers. This class is thread-safe.
    """

    def __init__(
        self,
        load: Transfer,
        fence_of: Callable[[int], Fence],
        *,
        threads: int,
        batch_bytes: int,
        below: Mapping[WatchedTier, Pieces],
        prefetchers: Mapping[WatchedTier, Prefetcher],
    ) -> None:
        self._load = load
        self._context = load.context
        self._ledger = load.context.ledger
        self._fence_of = fence_of
        # A job on a slow storage node leaves a thread to the other jobs.
        self._memory = Pieces(load, threads_per_job=max(2, threads - 1), batch_bytes=batch_bytes)
        self.below = below
        self._prefetchers = prefetchers
        self._lock = threading.Lock()
        self._readers_wait = threading.Condition(self._lock)
        self._wakes = 0

    def take(self, stopping: Callable[[], bool]) -> LoadPiece | None:
        """Wait for the next piece from the store's memory. None when `stopping()`."""
        while not stopping():
            with self._lock:
                self._start_jobs()
                piece, wakes = self._memory.next_piece(), self._wakes
            if piece is not None:
                return piece
            self._ledger.wait_queued(Kind.LOAD, lambda seen=wakes: stopping() or self._wakes != seen)  # type: ignore[misc]
        return None

    def take_from(self, tier: WatchedTier, stopping: Callable[[], bool]) -> LoadPiece | None:
        """Wait for the next piece from a lower tier. None when `stopping()`."""
        with self._readers_wait:
            while not stopping():
                if (piece := self.below[tier].next_piece()) is not None:
                    return piece
                self._readers_wait.wait(timeout=1.0)
        return None

    def wake_readers(self) -> None:
        """Wake the tiers' threads, so that they notice a request to stop."""
        with self._readers_wait:
            self._readers_wait.notify_all()

    def run(self, piece: LoadPiece) -> None:
        piece.pieces.load.attempt(piece.run)
        self._end(piece)

    def lost(self, piece: LoadPiece) -> None:
        """Fail a piece whose thread has died."""
        piece.run.outcome.worsen(Result.INDETERMINATE)
        self._end(piece)

    def give_up_waiting(self, tier: WatchedTier | None = None) -> int:
        """No thread will take the pieces that wait for this tier, or for the memory. Their jobs fail. Returns their blocks."""
        pieces = self._memory if tier is None else self.below[tier]
        with self._lock:
            blocks = sum(part.blocks for part in pieces.parts.values())
            for part in list(pieces.parts.values()):
                part.drop_waiting()
                self._close_if_over(pieces, part)
            return blocks

    # -- the start of a job ----------------------------------------------------

    def _start_jobs(self) -> None:
        """Start the shortest queued job, unless a job that has started is at least as short."""
        queued = self._ledger.queued_blocks(Kind.LOAD, max(1, LOOK_AHEAD - len(self._memory.parts)))
        if queued and all(min(queued) < part.blocks for part in self._memory.ready()):
            for _ in range(queued.index(min(queued)) + 1):  # `RankStart` takes the jobs in their order
                if (job := self._ledger.start(Kind.LOAD)) is not None:
                    self._start(job)

    def _start(self, job: Job) -> None:
        try:
            run = self._load.begin(job, self._fence_of(job.job_id))
        except BaseException:
            self._ledger.give_up(job.job_id)
            raise
        tiers = self._context.below_memory(job)
        if run.outcome.result is Result.DONE:  # otherwise the store's breaker is open
            self._memory.add(run, run.outcome.unproven - tiers.keys())
        for tier in set(tiers.values()):
            positions = {position for position in job.from_disk if tiers.get(position) is tier}
            run.prefetched |= self._prefetchers[tier].arrived(job, positions)
            self.below[tier].add(run, positions - run.prefetched)
            self._readers_wait.notify_all()
        if run.prefetched:
            self._memory.add(run, run.prefetched)
        self._tell_prefetchers(run)
        self._report_if_over(run)
        if sum(len(part.waiting) for part in self._memory.parts.values()) > 1:
            self._wake_memory_threads()

    def _wake_memory_threads(self) -> None:
        self._wakes += 1
        self._ledger.wake(Kind.LOAD)

    # -- the end of a piece ------------------------------------------------------

    def _end(self, piece: LoadPiece) -> None:
        with self._lock:
            if piece.over:
                return
            piece.over = True
            piece.part.running -= 1
            piece.part.run.absorb(piece.run)
            if piece.run.has_failed:
                piece.part.drop_waiting()
            if piece.run.absent:
                self._ask_memory(piece.part.run, piece.run.absent)
            # `proceed` also ends the thread's guard, and shows that the jobs which wait for a thread are not stuck.
            for part in [part for part in piece.pieces.parts.values() if part is piece.part or not part.running]:
                part.run.given_up |= not self._ledger.proceed(part.run.job.job_id)
                if part.run.given_up:
                    part.drop_waiting()
                self._close_if_over(piece.pieces, part)

    def _ask_memory(self, run: JobRun, positions: set[int]) -> None:
        """Read these objects from the store's memory, because a tier lacks them.

        The tier may have had only the shard of another rank, or may have evicted them since the lookup.
        """
        if self._context.store_health.rests(run.job.kind.value):
            self._load.fail_as_unavailable(run)
            return
        self._memory.add(run, positions)
        self._wake_memory_threads()

    def _close_if_over(self, tier: Pieces, part: Part) -> None:
        if not part.waiting and not part.running:
            del tier.parts[part.run.job.job_id]
            if tier is self._memory and not part.run.given_up:
                self._read_lost_prefetches(part.run)
            self._tell_prefetchers(part.run)
            self._report_if_over(part.run)

    def _read_lost_prefetches(self, run: JobRun) -> None:
        """Read prefetched objects from their tier after all, if the memory has lost them or has failed."""
        lost = run.prefetched & run.outcome.unproven
        run.prefetched.clear()
        tiers = self._context.below_memory(run.job) if lost else {}
        for tier in {tiers[position] for position in lost}:
            self._prefetchers[tier].forget(run.job)
            self.below[tier].add(run, {position for position in lost if tiers[position] is tier})
            self._readers_wait.notify_all()

    def _tell_prefetchers(self, run: JobRun) -> None:
        for watched, prefetcher in self._prefetchers.items() if run.job.from_disk else ():
            prefetcher.pause(loads_read=bool(self.below[watched].parts))

    def _report_if_over(self, run: JobRun) -> None:
        if not any(run.job.job_id in tier.parts for tier in (self._memory, *self.below.values())):
            self._load.end(run)

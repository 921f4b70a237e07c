"""The threads of a rank with staged transfers.

The thread `store` copies blocks into slots, and `put` sends the slots. Two or more threads load pieces of jobs (`load/queue.py`).
A new thread takes the place of a thread whose call has gone silent (`silence.py`). Each lower tier has its own
threads (`readers.py`).
"""

from collections.abc import Callable, Iterator
from functools import partial
from mmap import PAGESIZE
from typing import Any

from kvledger.protocol import Kind, Result
from kvledger.runtime.background import WorkerThread
from kvledger.settings.config import Settings
from kvledger.worker.fence import Fence
from kvledger.worker.memory.budget import Budget
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.load.loads import StagedLoad, TierLoad
from kvledger.worker.transfer.load.pieces import LoadPiece
from kvledger.worker.transfer.load.queue import LoadQueue
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.send_queue import SendQueue, SlotBatch
from kvledger.worker.transfer.threads.base import (
    LOAD_THREADS,
    Stage,
    TransferThreads,
    load_thread_name,
    ranges_in_flight,
)
from kvledger.worker.transfer.threads.readers import BATCH_BYTES, READERS, Readers, pieces_for_readers

PIECE_BYTES = 32 << 20
"""Of a load that is not long (`load/pieces.py`). Smaller pieces spread better over the threads, but cost more calls."""
SPARES_PER_THREAD = {Kind.LOAD: 3, Kind.STORE: 1}
"""So many threads may hang in the place of one thread. More puts could overflow the TCP queue of the silent owner."""


class StagedThreads(TransferThreads):
    save: StagedSave

    def __init__(
        self,
        settings: Settings,
        budget: Budget,
        context: RankContext,
        fence_of: Callable[[int], Fence],
        load_threads: int,
        *,
        saves: bool,
        loads: bool,
        is_loading: Callable[[], bool],
    ) -> None:
        """`saves` and `loads` say what the engine does at all."""
        super().__init__(settings, context, fence_of)
        self._budget = budget
        self._areas: list[StagingArea] = []
        self._replaced: dict[Kind, Stage] = {kind: [] for kind in Kind}
        """Threads that end when their present work does."""
        shared = context.store.calls.shared
        copies = bool(context.tiers)  # copies between the tiers use the rows of saves
        staging = self._staging(
            is_used=saves or copies, allocate_shared=shared and shared.allocate, page_aligned=copies
        )
        load = self._memory_load(load_threads, is_used=loads)
        self.loads = [load]
        self.keepers = [Keeper(context, tier, staging, is_loading) for tier in context.tiers]
        self.save = StagedSave(
            context,
            staging,
            SendQueue(context.clock),
            refused_retry_s=settings.refused_retry_s,
            keepers=self.keepers,
        )
        prefetchers = {tier: keeper.prefetcher for tier, keeper in zip(context.tiers, self.keepers, strict=True)}
        below = {
            tier: pieces_for_readers(TierLoad(context, self._for_reads(budget.tier_bytes), tier, prefetcher))
            for tier, prefetcher in prefetchers.items()
        }
        self._load_queue = queue = LoadQueue(
            load, fence_of, threads=load_threads, batch_bytes=PIECE_BYTES, below=below, prefetchers=prefetchers
        )
        new_thread = partial(WorkerThread, run=queue.run, prepare=self._prepare, lost=self._piece_lost)
        self._readers = [Readers(context, tier, queue, new_thread) for tier in context.tiers]
        self.stages = {
            Kind.STORE: [[self._job_thread("store", Kind.STORE, self.save.gather)], [self._put_thread()]],
            Kind.LOAD: [[new_thread(load_thread_name(number), take=queue.take) for number in range(load_threads)]],
        }

    def _memory_load(self, threads: int, *, is_used: bool) -> StagedLoad:
        staging = self._staging(is_used=is_used, threads=threads)
        rows = len(staging) // (2 * threads)
        ranges = ranges_in_flight(self._settings) // 3 // threads
        return StagedLoad(self._context, staging, max(1, min(staging.batch_objects, rows, ranges)))

    def _staging(self, *, is_used: bool, **options: Any) -> StagingArea:
        """An area that no job uses has one row, for the self-test."""
        object_bytes = self._context.objects.largest.object_bytes
        ranges = max(1, ranges_in_flight(self._settings) // (1 + LOAD_THREADS))  # a staged object is one range
        total_bytes = self._budget.staging_bytes // len(Kind) if is_used else object_bytes
        area = self._area(total_bytes, min(self._budget.batch_bytes, ranges * object_bytes), **options)
        area.register(self._context.store.calls.client.register)
        return area

    def _for_reads(self, total_bytes: int) -> StagingArea:
        """One batch for each reader, so that threads which hang leave rows to the others. The store never sees this memory."""
        object_bytes = self._context.objects.largest.object_bytes
        batch_bytes = min(max(BATCH_BYTES, total_bytes // READERS), self._budget.batch_bytes)
        rows = max(1, batch_bytes // max(object_bytes, PAGESIZE))
        pages_per_row = -(-(object_bytes + self._context.objects.bytes_beside_kv) // PAGESIZE)
        return self._area(READERS * rows * pages_per_row * PAGESIZE, rows * object_bytes, page_aligned=True)

    def _area(self, total_bytes: int, batch_bytes: int, **options: Any) -> StagingArea:
        area = StagingArea(
            total_bytes=total_bytes,
            batch_bytes=batch_bytes,
            object_bytes=self._context.objects.largest.object_bytes,
            trailer_bytes=self._context.objects.bytes_beside_kv,
            pin_memory=self._context.objects.device.type == "cuda",
            quarantine_s=self._settings.quarantine_s,
            clock=self._context.clock,
            **options,
        )
        self._areas.append(area)
        return area

    def _piece_lost(
        self, thread: WorkerThread[LoadPiece], piece: LoadPiece | None, error: BaseException, for_good: bool
    ) -> None:
        if piece is not None:
            self._load_queue.lost(piece)
        self._died(Kind.LOAD, thread, error, for_good)
        if not any(other.alive for other in self.stages[Kind.LOAD][0]):
            self._load_queue.give_up_waiting()

    def _put_thread(self) -> WorkerThread[list[SlotBatch]]:
        save = self.save

        def lost(
            thread: WorkerThread[list[SlotBatch]], batches: list[SlotBatch] | None, error: BaseException, for_good: bool
        ) -> None:
            save.lost(batches or [])
            self._died(Kind.STORE, thread, error, for_good)
            if for_good:
                self._end_waiting_saves()

        return WorkerThread(
            "put",
            take=lambda stopping: save.send_queue.take(save.staging.batch_objects, stopping),
            run=save.send,
            prepare=lambda: None,
            lost=lost,
        )

    def _report_lost(self, job_id: int, bad: tuple[int, ...]) -> None:
        self._context.ledger.finish(job_id, Result.INDETERMINATE, bad)

    def packed_share(self) -> float | None:
        packers = self._context.objects.packers.values()
        return max((one.share for one in packers if one.share is not None), default=None) if packers else 1.0

    def quarantined_rows(self) -> int:
        return sum(area.quarantined() for area in self._areas)

    def current(self) -> Iterator[WorkerThread[Any]]:
        # The readers are no stage, because loads from memory go on without them.
        yield from super().current()
        for readers in self._readers:
            yield from readers.threads

    def silent_loads(self) -> set[int]:
        return super().silent_loads().union(*map(Readers.silent_loads, self._readers))

    def every(self) -> list[WorkerThread[Any]]:
        return [*self.current(), *(thread for replaced in self._replaced.values() for thread in replaced)]

    def _replace_silent(self) -> None:
        for kind, (*_, stage) in self.stages.items():
            self._replaced[kind] = replaced = [thread for thread in self._replaced[kind] if thread.running is not None]
            for index, thread in enumerate(stage):
                if thread in self._silent and len(replaced) < SPARES_PER_THREAD[kind] * len(stage):
                    thread.ask_to_stop()
                    replaced.append(thread)
                    thread.lower_priority()  # a thread that waits in Mooncake spins, and would take a core from the engine
                    spare = thread.successor()
                    spare.start()
                    stage[index] = spare
        if all(thread in self._silent for thread in self.stages[Kind.LOAD][0]):
            self._load_queue.give_up_waiting()

    def ask_to_stop(self) -> None:
        super().ask_to_stop()
        for area in self._areas:
            area.close()
        self.save.send_queue.wake()
        self._load_queue.wake_readers()

    def end_waiting(self) -> None:
        self._load_queue.give_up_waiting()
        for readers in self._readers:
            readers.give_up_waiting()
        self._end_waiting_saves()

    def _end_waiting_saves(self) -> None:
        if left := self.save.give_up_waiting():
            self._context.faults.record("store not sent", "copied blocks that nobody will send any more", count=left)

"""The threads that load from the folder, and their staging memory. Hits from the store's memory use neither.

A thread whose read hangs is not replaced, because its successor would hang on the same disk. Its job is given up after
`silence_timeout_s`, and the thread keeps its rows until the read returns.
"""

import mmap
from typing import Any

from kvledger.background import WorkerThread
from kvledger.disk.read_loop import compiled_reads
from kvledger.settings.config import Settings
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.load.loads import FolderLoad
from kvledger.worker.transfer.load.pieces import Pieces
from kvledger.worker.transfer.load.queue import FolderPieces
from kvledger.worker.transfer.threads.base import Stage, running_jobs
from kvledger.worker.transfer.tiers.folder import OPERATION, FolderTier

FOLDER_THREADS = 4
"""They mostly wait for the disk, so their number does not depend on the cores."""
BATCH_BYTES = 4 << 20
"""Batches are small, so that one thread reads while another copies and checks. Beside a GPU, long hits have larger batches."""


class FolderThreads:
    """`StagedThreads` makes the threads, and puts them into `threads`."""

    def __init__(self, settings: Settings, context: RankContext, tier: FolderTier, total_bytes: int = 0) -> None:
        self._context = context
        self._timeout_s = settings.silence_timeout_s
        self._silence = tier.silence
        self.threads: Stage = []
        self.staging = _staging(settings, context, max(BATCH_BYTES, total_bytes // FOLDER_THREADS))
        compiled_reads()  # now, so that the first hit need not wait for it
        load = FolderLoad(context, self.staging, tier)
        self.pieces = FolderPieces(Pieces(load, threads_per_job=FOLDER_THREADS, batch_bytes=BATCH_BYTES), self.is_stuck)

    def silent_loads(self) -> set[int]:
        """Ids of the loads that are in a read which has taken too long."""
        if overdue := self._silence.newly_silent():
            meaning = (
                f"the disk gave no answer within {self._timeout_s:g} s (silence_timeout_s); the request is computed"
            )
            self._context.faults.record(f"{OPERATION} call silent", meaning, count=len(overdue))
        return {job_id for thread in self._hanging() for job_id in running_jobs(thread)}

    def is_stuck(self) -> bool:
        """Whether each thread hangs or is dead."""
        hanging = self._hanging()
        return all(thread in hanging or not thread.alive for thread in self.threads)

    def _hanging(self) -> list[WorkerThread[Any]]:
        silent = self._silence.threads()
        return [thread for thread in self.threads if thread.ident in silent]


def _staging(settings: Settings, context: RankContext, batch_bytes: int) -> StagingArea:
    """One batch for each thread, so that threads which hang leave rows to the others. The store never sees this memory."""
    object_bytes, trailer_bytes = context.objects.largest.object_bytes, context.objects.bytes_beside_kv
    batch_rows = max(1, min(batch_bytes, settings.max_batch_bytes) // max(object_bytes, mmap.PAGESIZE))
    pages_per_row = -(-(object_bytes + trailer_bytes) // mmap.PAGESIZE)
    return StagingArea(
        total_bytes=FOLDER_THREADS * batch_rows * pages_per_row * mmap.PAGESIZE,
        batch_bytes=batch_rows * object_bytes,
        object_bytes=object_bytes,
        trailer_bytes=trailer_bytes,
        pin_memory=context.objects.device.type == "cuda",
        quarantine_s=settings.quarantine_s,
        clock=context.clock,
        page_aligned=True,
    )

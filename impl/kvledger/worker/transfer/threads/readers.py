"""The threads that load from a lower tier. Hits from the store's memory use neither these threads nor their staging memory.

A thread whose read hangs is not replaced, because its successor would hang on the same tier. Its job is given up after
`silence_timeout_s`, and the thread keeps its rows until the read returns.
"""

from collections.abc import Callable
from functools import partial

from kvledger.runtime.background import WorkerThread
from kvledger.tiers.disk.read_loop import compiled_reads
from kvledger.watched_tier import WatchedTier
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.load.loads import TierLoad
from kvledger.worker.transfer.load.pieces import MOST_BATCHES, LoadPiece, Pieces
from kvledger.worker.transfer.load.queue import LoadQueue
from kvledger.worker.transfer.threads.base import running_jobs

READERS = 4
"""They mostly wait for their tier, so their number does not depend on the cores."""
BATCH_BYTES = 12 << 20
"""Each batch costs interpreter time, so a thread's rows hold its largest piece. Beside a GPU, long hits have larger batches."""
NewThread = Callable[..., WorkerThread[LoadPiece]]


def pieces_for_readers(load: TierLoad) -> Pieces:
    """A short hit has smaller pieces, so that it still uses all threads."""
    return Pieces(load, threads_per_job=READERS, batch_bytes=BATCH_BYTES // MOST_BATCHES)


class Readers:
    def __init__(self, context: RankContext, tier: WatchedTier, queue: LoadQueue, new_thread: NewThread) -> None:
        self._faults = context.faults
        self._tier = tier
        self._queue = queue
        first = READERS * context.tiers.index(tier) + 1
        numbers = range(first, first + READERS)
        self.threads = [new_thread(f"read {number}", take=partial(queue.take_from, tier)) for number in numbers]
        compiled_reads()  # now, so that the first hit need not wait for it

    def silent_loads(self) -> set[int]:
        """Ids of the loads that are in a read which has taken too long. If no thread is left, the waiting loads fail."""
        self._tier.note_silence()
        silent = self._tier.silence.threads()
        if all(thread.ident in silent or not thread.alive for thread in self.threads):
            self.give_up_waiting()
        return {job_id for thread in self.threads if thread.ident in silent for job_id in running_jobs(thread)}

    def give_up_waiting(self) -> None:
        if blocks := self._queue.give_up_waiting(self._tier):
            meaning = f"no thread can read now, so these blocks are computed; check {self._tier.place}"
            self._faults.record(f"{self._tier.operation} not tried", meaning, count=blocks)

"""How much of a rank's transfer time each load has taken. The scheduler compares that with the time to compute.

It also knows when each load last came nearer to its end, because `load_timeout_s` limits only the time without progress.
"""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class LoadTimes:
    """Threads that transfer at once share each second equally, so the times of all loads add up to the rank's busy time.

    Thread-safe.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._since = 0.0
        self._threads: dict[int, int] = {}  # by job, how many threads transfer for it now
        self._seconds: dict[int, float] = {}
        self._advanced_at: dict[int, float] = {}

    def open(self, job_id: int) -> None:
        """Count the time of this job until `close`."""
        with self._lock:
            self._seconds[job_id] = 0.0

    def close(self, job_id: int) -> float:
        """The job's seconds. A thread that still hangs in the job no longer counts."""
        with self._lock:
            self._share_out()
            self._threads.pop(job_id, None)
            self._advanced_at.pop(job_id, None)
            return self._seconds.pop(job_id, 0.0)

    def advanced(self, job_id: int) -> None:
        """A part of this job has arrived. That is also progress for the loads that wait behind it."""
        with self._lock:
            if job_id in self._seconds:
                self._advanced_at |= dict.fromkeys((one for one in self._seconds if one >= job_id), self._clock())

    def advanced_at(self, job_id: int) -> float:
        return self._advanced_at.get(job_id, -math.inf)

    @contextmanager
    def counting(self, job_id: int, threads: int = 1) -> Iterator[None]:
        """The calling thread transfers for this job meanwhile. With -1 threads it pauses, for example to wait for the GPU."""
        self._add(job_id, threads)
        try:
            yield
        finally:
            self._add(job_id, -threads)

    def _add(self, job_id: int, threads: int) -> None:
        with self._lock:
            if job_id in self._seconds:
                self._share_out()
                if count := self._threads.pop(job_id, 0) + threads:
                    self._threads[job_id] = count

    def _share_out(self) -> None:
        before, self._since = self._since, self._clock()
        everybody = sum(self._threads.values())
        for job_id, count in self._threads.items():
            self._seconds[job_id] += (self._since - before) * count / everybody

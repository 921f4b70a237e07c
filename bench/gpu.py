"""The simulated GPU: a timetable of the work that was launched."""

import threading
import time
from collections.abc import Callable

PCIE_BYTES_PER_S = 50e9


def sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.perf_counter()))


class Timetable:
    """A device that does one piece of work after the other. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self.free_at = 0.0
        self._clock = clock
        self._lock = threading.Lock()

    def launch(self, seconds: float, after: float = 0.0) -> float:
        """Returns the time at which this work ends."""
        with self._lock:
            self.free_at = max(self._clock(), self.free_at, after) + seconds
            return self.free_at


class Event:
    """Stands for `torch.cuda.Event`. The event is done when all work has ended that was launched before `record`."""

    def __init__(self, gpu: Timetable) -> None:
        self._gpu = gpu
        self.done_at = 0.0

    def record(self) -> None:
        self.done_at = self._gpu.free_at

    def query(self) -> bool:
        return time.perf_counter() >= self.done_at

    def synchronize(self) -> None:
        sleep_until(self.done_at)

"""The two clocks of a process. Both give seconds, and their readings must never meet in one subtraction or comparison.

`running_time` stands still while the process does: under SIGSTOP, in the garbage collector, or behind a held interpreter lock.
It measures every limit on silence, because a process that could not listen has learnt nothing about the other side. It also
measures quarantines, because the bytes of a transfer stand still with the process.

`real_time` goes on. It measures what goes on without this process, such as a lease or vLLM's grace at shutdown. All processes
of a host share its readings.
"""

import os
import select
import signal
import socket
import threading
from collections.abc import Callable
from time import monotonic, sleep  # noqa: TID251 - every other place chooses between the two clocks

from kvledger.runtime.times import CLOCK_TICK_S, LONGEST_GAP_S

real_time: Callable[[], float] = monotonic


class RunningClock:
    """Adds up the gaps between its readings, and cuts each gap at `LONGEST_GAP_S`.

    It begins at 0, so a comparison with real time goes wrong at once, and not only after a pause.
    """

    def __init__(self) -> None:
        self._seconds = 0.0
        self.forget_threads()

    def forget_threads(self) -> None:
        """The child of a fork has neither the ticking thread nor the thread that may have held the lock."""
        self._lock = threading.RLock()  # a signal handler or a finalizer may read the clock within a reading
        self._is_ticking = False
        self._read_at = real_time()

    def read(self) -> float:
        with self._lock:
            if not self._is_ticking:
                self._start()
            now = real_time()
            gap_s, self._read_at = now - self._read_at, now
            if gap_s > 0:
                self._seconds += gap_s if gap_s < LONGEST_GAP_S else LONGEST_GAP_S
            return self._seconds

    def _start(self) -> None:
        """The thread inherits blocked signals. Otherwise it would take those that a command blocks and waits for."""
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._tick, name="kvledger-clock", daemon=True).start()
            self._is_ticking = True
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def _tick(self) -> None:
        """Idle time must count, too."""
        while True:
            sleep(CLOCK_TICK_S)
            self.read()


_running = RunningClock()
os.register_at_fork(after_in_child=_running.forget_threads)
running_time: Callable[[], float] = _running.read


def real_clock(clock: Callable[[], float]) -> Callable[[], float]:
    """The real time that belongs to a side's `clock`. A clock that a program gives (`Parts.clock`) stands for both times."""
    return real_time if clock is running_time else clock


def wait_running(wait: Callable[[float], object], timeout_s: float) -> bool:
    """Like `wait(timeout_s)`, but in running time. `wait` returns a true value for success, as `Event.wait` does."""
    deadline = running_time() + timeout_s
    while not wait(timeout_s):
        if (timeout_s := deadline - running_time()) <= 0:
            return False
    return True


def await_bytes(connection: socket.socket) -> None:
    """Call this before a read. It raises TimeoutError after the connection's timeout in running time."""
    if timeout_s := connection.gettimeout():
        readable = select.poll()
        readable.register(connection, select.POLLIN)
        if not wait_running(lambda left_s: readable.poll(1000 * left_s), timeout_s):
            raise TimeoutError("timed out")

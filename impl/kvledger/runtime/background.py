"""Threads in the background: a call that may never return, and a thread that is restarted when it dies."""

import contextlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from kvledger.runtime.clock import wait_running

RESTARTS = 3
"""Most restarts in a row; work that ran to its end begins a new row."""
RESTART_PAUSE_S = 1.0
START_TIMEOUT_S = 30.0
"""Longest wait for `prepare` at start; a thread that takes longer is down until it has come back."""
LOWEST_PRIORITY = 19


def call_in_thread[T](name: str, call: Callable[[], T]) -> Future[T]:
    """Unlike the thread of an executor, this thread does not keep the process from ending."""
    answer: Future[T] = Future()

    def run() -> None:
        try:
            answer.set_result(call())
        except Exception as error:  # noqa: BLE001 - the future hands it to the caller
            answer.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return answer


class LateError(TimeoutError):
    """A call has not returned in time. Its thread goes on, and ends `answer`."""

    def __init__(self, answer: Future[Any], limit_s: float) -> None:
        super().__init__(f"no answer within {limit_s:g} s")
        self.answer = answer


def call_within[T](name: str, call: Callable[[], T], limit_s: float, advances: Callable[[], bool] = lambda: False) -> T:
    """What `call` returns or raises, or LateError. The limit begins anew while the call `advances`.

    The limit is in running time. `advances` is asked after each half of it.
    """
    answer = call_in_thread(name, call)
    done = threading.Event()
    answer.add_done_callback(lambda _: done.set())
    was_stuck = False
    while not wait_running(done.wait, limit_s / 2):
        is_stuck = not advances()
        if is_stuck and was_stuck:
            raise LateError(answer, limit_s)
        was_stuck = is_stuck
    return answer.result()


class WorkerThread[Work]:
    """Takes work from `take` and runs it, until it is stopped. Logs and metrics call it a lane.

    While it is down it is not `alive`, and nothing may be queued for it.

    `take` waits and answers None once its argument is true. `prepare` runs in the thread before the first work and after
    each death. `lost` is called in the thread when it has died of an exception, with the thread no longer alive: with the
    work it was in, why, and whether it is over for good.
    """

    def __init__(
        self,
        name: str,
        *,
        take: Callable[[Callable[[], bool]], Work | None],
        run: Callable[[Work], None],
        prepare: Callable[[], None],
        lost: "Callable[[WorkerThread[Work], Work | None, BaseException, bool], None]",
    ) -> None:
        self.name = name
        self.running: Work | None = None
        """The work that the thread is in, given up or not."""
        self._take = take
        self._run = run
        self._prepare = prepare
        self._lost = lost
        self._stop = threading.Event()
        self._settled = threading.Event()  # the first `prepare` is over
        self._ready = False
        self._deaths = 0
        self._thread = threading.Thread(target=self._loop, name=f"kvledger-{name}", daemon=True)

    def start(self) -> bool:
        """Start the thread and wait until it is prepared, at most `START_TIMEOUT_S`; whether it is alive."""
        self._thread.start()
        wait_running(self._settled.wait, START_TIMEOUT_S)
        return self.alive

    def successor(self) -> "WorkerThread[Work]":
        """A new thread for the same work. It is not started yet."""
        return WorkerThread(self.name, take=self._take, run=self._run, prepare=self._prepare, lost=self._lost)

    @property
    def ident(self) -> int | None:
        """As `threading.get_ident` gives it in the thread."""
        return self._thread.ident

    def lower_priority(self) -> None:
        """The thread gets only the processor time that nobody else wants. Linux lets no ordinary user undo that."""
        if (thread := self._thread.native_id) is not None:
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, thread, LOWEST_PRIORITY)

    def _loop(self) -> None:
        while True:
            try:
                self._run_all()
            except BaseException as error:  # noqa: BLE001 - whatever ends the thread, its jobs must be reported
                self._die(error)
                if self.over or self._stop.wait(RESTART_PAUSE_S):
                    return
            else:
                return

    def _run_all(self) -> None:
        """Prepare, and run work until the thread is stopped."""
        self._prepare()
        self._ready = True
        self._settled.set()
        while (work := self._take(self._stop.is_set)) is not None:
            self.running = work
            self._run(work)
            self.running = None
            self._deaths = 0

    def _die(self, error: BaseException) -> None:
        """Not alive first, then report: whoever queues work and finds the thread alive afterwards is reported here."""
        self._ready = False
        self._deaths += 1
        try:
            self._lost(self, self.running, error, self.over)
        finally:
            self.running = None
            self._settled.set()

    @property
    def over(self) -> bool:
        """Whether it has died too often to start again."""
        return self._deaths > RESTARTS

    @property
    def alive(self) -> bool:
        """Whether the thread takes work."""
        return self._ready and self._thread.is_alive()

    def ask_to_stop(self) -> None:
        """The thread ends after its current work; whoever can wake it should."""
        self._stop.set()

    def join(self, timeout_s: float) -> bool:
        """Wait for the end of the thread; False if it is still inside a call."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        return not self._thread.is_alive()

"""A queue with its own thread, for upkeep that no request waits for. The thread starts with the first work."""

import math
import threading
from collections import deque
from collections.abc import Callable

from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Contained


class WorkQueue[Work]:
    """Thread-safe. Each round gives `run` the oldest work, and more work until the sizes add up to `round_size`.

    `run` may hang in a call to a tier. So the oldest work above the size `limit` is dropped, and `close` does not wait.
    """

    def __init__(
        self,
        name: str,
        run: Callable[[list[Work]], None],
        guard: Contained,
        *,
        limit: float = math.inf,
        round_size: float = 0.0,
    ) -> None:
        self.due_at = math.inf
        """`run` may set the real time of a round that comes even without work."""
        self.is_closed = False
        self._run = run
        self._guard = guard
        self._limit = limit
        self._round_size = round_size
        self._changed = threading.Condition()
        self._waiting: deque[tuple[Work, float, int]] = deque()
        """Each work with its size and its number."""
        self._size = 0.0
        self._given = 0
        self._running_from = math.inf
        """The number of the oldest work in the running round."""
        self._thread = threading.Thread(target=self._loop, name=f"kvledger-{name}", daemon=True)

    def put(self, work: Work, size: float = 1.0) -> list[Work]:
        """Returns the work that was dropped to make room. Work of size 0 is never dropped."""
        with self._changed:
            if not self._given:
                self._thread.start()
            self._waiting.append((work, size, self._given))
            self._size += size
            self._given += 1
            return self._drop_above(self._limit)

    def drop_waiting(self) -> list[Work]:
        with self._changed:
            return self._drop_above(-math.inf)

    def _drop_above(self, limit: float) -> list[Work]:
        dropped, kept = [], []
        while self._waiting and self._size > limit:
            work, size, number = self._waiting.popleft()
            self._size -= size
            if size:
                dropped.append(work)
            else:
                kept.append((work, size, number))
        self._waiting.extendleft(reversed(kept))
        self._changed.notify_all()
        return dropped

    def wait(self, timeout_s: float) -> bool:
        """Wait for all work that the queue has been given so far."""
        with self._changed:
            given = self._given
            return self._changed.wait_for(lambda: self.is_closed or self._oldest_open() >= given, timeout_s)

    def _oldest_open(self) -> float:
        """The number of the oldest work that runs or waits."""
        return min(self._running_from, self._waiting[0][2] if self._waiting else math.inf)

    def close(self) -> None:
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()

    def _loop(self) -> None:
        while (taken := self._take()) is not None:
            with self._guard:
                self._run(taken)
            with self._changed:
                self._running_from = math.inf
                self._changed.notify_all()

    def _take(self) -> list[Work] | None:
        wait_s = None if self.due_at == math.inf else self.due_at - real_time()
        taken: list[Work] = []
        with self._changed:
            self._changed.wait_for(lambda: self.is_closed or self._waiting, wait_s)
            rest = self._size - self._round_size
            while self._waiting and (not taken or self._size > rest):
                work, size, number = self._waiting.popleft()
                self._running_from = min(self._running_from, number)
                self._size -= size
                taken.append(work)
            return None if self.is_closed else taken

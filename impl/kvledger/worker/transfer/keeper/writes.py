"""The thread that writes saves to a tier, straight from their staging slots. It never calls the store.

A save lends its slot when the store's memory has had its turn. So the tier holds no KV block and delays no put. Only a third of
the rows may be lent. What does not fit is written later from the store's memory (`errands.py`).
"""

import math
import threading
import time
from collections.abc import Callable, Sequence

from kvledger.runtime.clock import running_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.work_queue import WorkQueue
from kvledger.watched_tier import WatchedTier
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.send_queue import SlotBatch

LENT_SHARE = 3
FILES_AT_ONCE, BYTES_AT_ONCE = 256, 8 << 20
"""So many objects share the calls for locks and room. Loads may pass between two such writes."""
LONGEST_PAUSE_S = 0.25
"""The longest pause for loads. Pauses take at most half of the time, so constant loads stop no write."""
POLL_S = 0.01
SLOW_S = 10.0

_Work = SlotBatch | list[str]
"""A batch to write, or the keys of objects to remove."""


class SlotWrites:
    """Thread-safe. `is_loading` says whether hits are on their way."""

    def __init__(self, tier: WatchedTier, staging: StagingArea, faults: Faults, is_loading: Callable[[], bool]) -> None:
        self._tier = tier
        self._staging = staging
        self._faults = faults
        self._is_loading = is_loading
        self._changed = threading.Condition()
        self._rows = 0
        """Lent rows, waiting or being written."""
        self._moved_at = running_time()
        """When the thread last made progress; infinite while it has no work."""
        self._next_pause_at = 0.0
        self._last_clear: bytes | None = None
        self._queue = WorkQueue("writer", self._work, faults.contained("the writer of a tier"), round_size=1.0)
        self._queue.put([], size=0)  # learns of the last clear before the first save

    # -- other threads ---------------------------------------------------------

    def borrow(self, batch: SlotBatch, *, waits: bool = False) -> bool:
        """Take over the batch's slot. False without room. A caller that `waits` gives up only if the tier is silent."""
        silence_s = self._tier.silence.timeout_s if waits else 0.0
        most = max(len(self._staging) // LENT_SHARE, min(len(batch.keys), len(self._staging) - 1) if silence_s else 0)
        self._say_if_slow()
        with self._changed:
            while not self._queue.is_closed and self._rows + len(batch.keys) > most:
                left_s = min(self._moved_at, running_time()) + silence_s - running_time()
                if left_s <= 0 or not self._rows:
                    return False
                self._changed.wait(left_s)
            if self._queue.is_closed:
                return False
            self._rows += len(batch.keys)
            share_of_round = len(batch.keys) * max(1 / FILES_AT_ONCE, batch.group.object_bytes / BYTES_AT_ONCE)
            self._queue.put(batch, size=share_of_round)
            return True

    def _say_if_slow(self) -> None:
        if running_time() > self._moved_at + SLOW_S:
            meaning = f"a write has taken more than {SLOW_S:g} s; this costs hits; check {self._tier.place}"
            self._faults.record(f"{self._tier.tier.name} slow", meaning)

    def remove(self, keys: list[str]) -> None:
        """Remove these objects after the write that is running. No write that still waits is made."""
        with self._changed:  # no batch may slip in before the removal
            dropped = self._queue.drop_waiting()
            self._queue.put(keys, size=0)
        self._give_back(dropped)

    def wait(self, timeout_s: float) -> bool:
        """Wait for all that the thread has been given so far."""
        return self._queue.wait(timeout_s)

    def let_loads_pass(self) -> None:
        """Pause while the rank loads. Each system call takes the interpreter lock from the engine's threads."""
        begin = now = running_time()
        if begin < self._next_pause_at:
            return
        while self._is_loading() and now < begin + LONGEST_PAUSE_S:
            time.sleep(POLL_S)
            now = running_time()
        self._next_pause_at = now + (now - begin)

    def close(self) -> None:
        self._queue.close()
        with self._changed:
            self._changed.notify_all()

    # -- the writer's thread ---------------------------------------------------

    def _work(self, work: list[_Work]) -> None:
        self._moved_at = running_time()
        batches = [one for one in work if isinstance(one, SlotBatch)]
        is_current: bool | None = False
        try:
            self._tier.remove([key for one in work if isinstance(one, list) for key in one])
            is_current = self._tier.run_upkeep(lambda: self._write_unless_cleared(batches))
        finally:
            if not is_current:
                self._give_back(self._queue.drop_waiting())
            self._moved_at = math.inf
            self._give_back(batches)

    def _write_unless_cleared(self, batches: Sequence[SlotBatch]) -> bool:
        """A slot that is older than a `kvledger clear` may have the very bytes that were removed."""
        tier = self._tier.tier
        if self._last_clear is None:
            self._last_clear = tier.last_clear()
        if not (batches and tier.is_writable):
            return True
        with tier.copying() as allowed:
            before = self._last_clear
            self._last_clear = tier.last_clear()
            if not allowed or before != self._last_clear:
                return False
            staged = [batch.staged(row) for batch in batches for row in range(len(batch.keys))]
            count = max(1, min(FILES_AT_ONCE, BYTES_AT_ONCE // max(one.size for one in staged)))
            for first in range(0, len(staged), count):
                self.let_loads_pass()
                objects = [one.stored for one in staged[first : first + count]]
                self._tier.write(objects, durable=not batches[0].group.checksum.can_prove)
                self._moved_at = running_time()
            return True

    def _give_back(self, work: Sequence[_Work]) -> None:
        with self._changed:
            for batch in work:
                if isinstance(batch, SlotBatch):
                    self._rows -= len(batch.keys)
                    self._staging.give_back(batch.slot)
            self._changed.notify_all()

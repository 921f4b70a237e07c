"""The thread that writes the files of saves, straight from their staging slots. It never calls the store.

A save lends its slot when the store's memory has had its turn. So the disk holds no KV block and delays no put. Only a third of
the rows may be lent. What does not fit is written later from the store's memory (`errands.py`).
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from kvledger.faults import Faults
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.save.send_queue import SlotBatch
from kvledger.worker.transfer.tiers.folder import FolderTier

LENT_SHARE = 3
FILES_AT_ONCE, BYTES_AT_ONCE = 256, 8 << 20
"""So many files share the calls for locks and room. Loads may pass between two such writes."""
LONGEST_PAUSE_S = 0.25
"""The longest pause for loads. Pauses take at most half of the time, so constant loads stop no write."""
POLL_S = 0.01
SLOW_S = 10.0


class FileWrites:
    """Thread-safe. `is_loading` says whether hits are on their way."""

    def __init__(self, tier: FolderTier, staging: StagingArea, faults: Faults, is_loading: Callable[[], bool]) -> None:
        self._tier = tier
        self._folder = tier.folder
        self._staging = staging
        self._faults = faults
        self._is_loading = is_loading
        self._changed = threading.Condition()
        self._batches: deque[SlotBatch] = deque()
        self._to_remove: list[str] = []
        self._rows = 0
        """Lent rows, waiting or being written."""
        self._given = self._ended = 0
        """Counts of batches and removals."""
        self._moved_at = time.monotonic()
        """When the thread last made progress; infinite while it has no work."""
        self._next_pause_at = 0.0
        self._opening = threading.Lock()
        self._last_clear: bytes | None = None
        """None until the folder is open."""
        self._closed = False

    def start(self) -> None:
        threading.Thread(target=self._run, name="kvledger-writer", daemon=True).start()

    # -- other threads ---------------------------------------------------------

    def borrow(self, batch: SlotBatch, silence_s: float = 0.0) -> bool:
        """Take over the batch's slot. Waits for room until the disk has been silent for `silence_s`. False without room."""
        most = max(len(self._staging) // LENT_SHARE, min(len(batch.keys), len(self._staging) - 1) if silence_s else 0)
        with self._changed:
            while not self._closed and self._rows + len(batch.keys) > most:
                left_s = min(self._moved_at, time.monotonic()) + silence_s - time.monotonic()
                if left_s <= 0 or not self._rows:
                    self._say_if_slow()
                    return False
                self._changed.wait(left_s)
            if self._closed:
                return False
            self._rows += len(batch.keys)
            self._batches.append(batch)
            self._given += 1
            self._changed.notify_all()
            self._say_if_slow()
            return True

    def _say_if_slow(self) -> None:
        if time.monotonic() > self._moved_at + SLOW_S:
            meaning = (
                f"a write to {self._folder.root} has taken more than {SLOW_S:g} s; this costs hits; check that disk"
            )
            self._faults.record("disk slow", meaning)

    def remove(self, keys: list[str]) -> None:
        """Remove these files after the write that is running. No write that still waits is made."""
        with self._changed:
            self._drop_waiting()
            self._to_remove += keys
            self._given += len(keys)
            self._changed.notify_all()

    def wait(self, timeout_s: float) -> bool:
        """Wait for all that the thread has been given so far."""
        with self._changed:
            given = self._given
            return self._changed.wait_for(lambda: self._closed or self._ended >= given, timeout_s)

    def open(self) -> None:
        """Raises OSError."""
        with self._opening:
            if self._last_clear is None:
                self._folder.open()
                self._last_clear = self._folder.last_clear()

    def let_loads_pass(self) -> None:
        """Pause while the rank loads. Each system call takes the interpreter lock from the engine's threads."""
        begin = now = time.monotonic()
        if begin < self._next_pause_at:
            return
        while self._is_loading() and now < begin + LONGEST_PAUSE_S:
            time.sleep(POLL_S)
            now = time.monotonic()
        self._next_pause_at = now + (now - begin)

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    # -- the writer's thread ---------------------------------------------------

    def _run(self) -> None:
        self._work([], [])  # opens the folder before the first save
        while True:
            with self._changed:
                self._moved_at = math.inf
                self._changed.wait_for(lambda: self._closed or self._batches or self._to_remove)
                if self._closed:
                    return
                self._moved_at = time.monotonic()
                batches, keys, self._to_remove = self._next_batches(), self._to_remove, []
            self._work(batches, keys)

    def _next_batches(self) -> list[SlotBatch]:
        batches: list[SlotBatch] = []
        files = size = 0
        while self._batches and files < FILES_AT_ONCE and size < BYTES_AT_ONCE:
            batches.append(batch := self._batches.popleft())
            files += len(batch.keys)
            size += len(batch.keys) * batch.group.object_bytes
        return batches

    def _work(self, batches: list[SlotBatch], to_remove: list[str]) -> None:
        is_current = False
        with self._faults.contained("the writer of the folder"):
            self._tier.remove(to_remove)
            try:
                if self._tier.is_well():
                    self.open()
                    is_current = not batches or self._write_unless_cleared(batches)
                    self._folder.tidy()
            except OSError as error:
                self._tier.failed(error)
        with self._changed:
            self._ended += len(to_remove)
            self._give_back(batches)
            if not is_current:
                self._drop_waiting()

    def _write_unless_cleared(self, batches: Sequence[SlotBatch]) -> bool:
        """A slot that is older than a `kvledger clear` may have the very bytes that were removed."""
        with self._folder.copying() as allowed:
            before, self._last_clear = self._last_clear, self._folder.last_clear()
            if not allowed or before != self._last_clear:
                return False
            staged = [batch.staged(row) for batch in batches for row in range(len(batch.keys))]
            count = max(1, min(FILES_AT_ONCE, BYTES_AT_ONCE // max(one.size for one in staged)))
            for first in range(0, len(staged), count):
                self.let_loads_pass()
                self._tier.write(staged[first : first + count])
                self._moved_at = time.monotonic()
            return True

    def _drop_waiting(self) -> None:
        self._give_back(list(self._batches))
        self._batches.clear()

    def _give_back(self, batches: Sequence[SlotBatch]) -> None:
        for batch in batches:
            self._rows -= len(batch.keys)
            self._staging.give_back(batch.slot)
        self._ended += len(batches)
        self._changed.notify_all()

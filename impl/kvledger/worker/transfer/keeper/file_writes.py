"""Writes the files of saves, straight from their staging slots.

A save lends its slot when the store's memory has had its turn. So the disk holds no KV block and delays no put. Only a third of
the rows may be lent. What does not fit is written later from the store's memory (`copies.py`).
"""

import threading
import time
from collections import deque
from collections.abc import Callable

from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.save.send_queue import SlotBatch
from kvledger.worker.transfer.tiers.folder import FolderTier

LENT_SHARE = 3
LONGEST_PAUSE_S = 0.25
"""The longest pause for loads. Pauses take at most half of the time, so constant loads stop no write."""
POLL_S = 0.01


class FileWrites:
    """Any thread may call `borrow`. Only the keeper's thread calls the other methods."""

    def __init__(self, tier: FolderTier, staging: StagingArea, is_loading: Callable[[], bool]) -> None:
        self._is_loading = is_loading
        self._next_pause_at = 0.0
        self._tier = tier
        self._folder = tier.folder
        self._staging = staging
        self._lock = threading.Lock()
        self._batches: deque[SlotBatch] = deque()
        self._rows = 0
        self._last_clear = b""

    def __len__(self) -> int:
        """How many slots wait."""
        return len(self._batches)

    def borrow(self, batch: SlotBatch) -> bool:
        """Take over the batch's slot. False if the disk is too far behind."""
        with self._lock:
            if self._rows + len(batch.keys) > len(self._staging) // LENT_SHARE:
                return False
            self._rows += len(batch.keys)
            self._batches.append(batch)
            return True

    def write_waiting(self) -> None:
        """Write the slots that wait now. Raises OSError; the slot that was being written is then given back."""
        for _ in range(len(self._batches)):
            try:
                is_current = self._write_unless_cleared(self._batches[0])
            finally:
                self._give_back_first()
            if not is_current:
                self.drop_waiting()
                return

    def _write_unless_cleared(self, batch: SlotBatch) -> bool:
        """A slot that is older than a `kvledger clear` may have the very bytes that were removed."""
        with self._folder.copying() as allowed:
            if not allowed or self.note_clear():
                return False
            for row, key in enumerate(batch.keys):
                if not self._folder.touch(key):
                    self.let_loads_pass()
                    self._tier.write([batch.staged(row)])
            return True

    def note_clear(self) -> bool:
        """Whether the folder was cleared since the last call."""
        before, self._last_clear = self._last_clear, self._folder.last_clear()
        return before != self._last_clear

    def drop_waiting(self) -> None:
        for _ in range(len(self._batches)):
            self._give_back_first()

    def _give_back_first(self) -> None:
        with self._lock:
            batch = self._batches.popleft()
            self._rows -= len(batch.keys)
        self._staging.give_back(batch.slot)

    def let_loads_pass(self) -> None:
        """Pause while the rank loads. Each system call of this thread takes the interpreter lock from the engine's threads."""
        begin = now = time.monotonic()
        if begin < self._next_pause_at:
            return
        while self._is_loading() and now < begin + LONGEST_PAUSE_S:
            time.sleep(POLL_S)
            now = time.monotonic()
        self._next_pause_at = now + (now - begin)

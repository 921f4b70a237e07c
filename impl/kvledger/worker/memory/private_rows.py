"""Rows for the plain bytes of encrypted objects.

Staging rows will not do for these bytes. Whoever reaches the rank's port can read and write all memory that is registered with
Mooncake, and the local store maps the rows of saves. These rows are neither registered nor shared.
"""

import threading

import torch

from kvledger.worker.memory.staging import Slot

PRIVATE_BYTES = 16 << 20
"""For each thread, or one object if that is larger. Each copy between these rows and the blocks costs interpreter time."""
CACHE_LINE = 64


class PrivateRows:
    """Each thread gets its own rows when it first asks."""

    def __init__(self) -> None:
        self._of_thread = threading.local()

    def slot(self, object_bytes: int, *, pin_memory: bool) -> Slot:
        """The rows of this thread. Each row has room for so many bytes."""
        slot: Slot | None = getattr(self._of_thread, "slot", None)
        if slot is None or slot.pitch < object_bytes:
            pitch = object_bytes + -object_bytes % CACHE_LINE
            shape = max(1, PRIVATE_BYTES // pitch), pitch
            with torch.inference_mode(mode=False):
                rows = torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=pin_memory)
            slot = self._of_thread.slot = Slot(0, rows.data_ptr(), rows, pitch)
        return slot

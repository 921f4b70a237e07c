"""Copies objects from the store's memory to the folder, and back. No request waits for these copies, and no KV block takes part.

Each object is checked on its way, so a damaged object never reaches the other tier. A copy reads and writes within
`Folder.copying`, so it cannot bring back what `kvledger clear` has removed. Model: `DiskTier`.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from kvledger.disk.folder import Folder
from kvledger.mooncake.codes import is_indeterminate, is_no_space
from kvledger.protocol import Job
from kvledger.worker.memory.compression import Row, unpack
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.context import ObjectGroup, RankContext
from kvledger.worker.transfer.decode import open_object
from kvledger.worker.transfer.file_writes import FileWrites

PAUSES_S = (0.0, 0.01, 0.03, 0.1)
"""Before each try of a put. A full store makes room within milliseconds after it has refused an object."""


@dataclass(slots=True)
class CopyBatch:
    """Objects of one group in the rank's own form. Row i of the slot is for `keys[i]`."""

    job: Job
    group: ObjectGroup
    keys: list[str]
    block_keys: list[str]
    slot: Slot
    moving: bool = False
    """A call of the store is out, or has ended without saying that its bytes have stopped moving."""

    def unpacked(self, row: int, size: int) -> Row | None:
        """The object in this row, of which `size` bytes have arrived. The row stays as it is. None if it is no object."""
        if size not in self.group.stored_sizes:
            return None
        if self.group.secret is not None:
            sealed, plain = self.slot.rows[row, :size].numpy(), np.empty(self.group.object_bytes, np.uint8)
            return plain if open_object(self.group.secret, self.keys[row], sealed, plain) else None
        stored: Row = self.slot.rows[row, : self.group.object_bytes].numpy()
        if size == self.group.object_bytes:
            return stored
        copy = np.array(stored)
        return copy if unpack(copy, size) else None

    def is_proven(self, row: int, size: int) -> bool:
        """Whether the row has the right sum of its bytes."""
        whole = self.unpacked(row, size)
        return whole is not None and self.group.checksum.proves(whole, self.block_keys[row])

    def is_accepted(self, row: int, size: int) -> bool:
        """Whether a load would take the row. An object of a direct transfer has no sum, and format 0 has no trailer."""
        whole = self.unpacked(row, size)
        return whole is not None and not self.group.checksum.wrong(
            torch.from_numpy(whole)[None], [self.block_keys[row]]
        )


class TierCopies:
    """Both methods may raise OSError and StoreCallError."""

    def __init__(self, context: RankContext, folder: Folder, writes: FileWrites) -> None:
        self._context = context
        self._folder = folder
        self._writes = writes

    def to_folder(self, batch: CopyBatch) -> None:
        with self._folder.copying() as allowed:
            if not allowed:
                return
            sizes = self._read_shared(batch)
            sizes |= self._get(batch, [row for row in range(len(batch.keys)) if row not in sizes])
            for row, size in sorted(sizes.items()):
                self._writes.write(batch.keys[row], batch.slot.memory(row), size)

    def _read_shared(self, batch: CopyBatch) -> dict[int, int]:
        """The size of each row that has arrived and is right. The store may reuse its memory meanwhile, so only a sum counts."""
        shared = self._context.shared
        if shared is None or (located := shared.locate(batch.keys)) is None:
            return {}
        most = batch.group.most_stored_bytes
        sizes = [located.read(key, batch.slot.pointer(row)[0], most) for row, key in enumerate(batch.keys)]
        return {row: size for row, size in enumerate(sizes) if batch.is_proven(row, size)}

    def _get(self, batch: CopyBatch, rows: Sequence[int]) -> dict[int, int]:
        if not rows:
            return {}
        group, keys = batch.group, [batch.keys[row] for row in rows]
        pointers = [batch.slot.pointer(row) for row in rows]
        batch.moving = True
        codes = self._context.get(keys, pointers, [[group.most_stored_bytes]] * len(rows), group.stored_sizes)
        batch.moving = any(map(is_indeterminate, codes))
        right = {row: size for row, size in zip(rows, codes, strict=True) if batch.is_accepted(row, size)}
        for row, size in right.items():
            if group.secret is None and size == group.object_bytes:
                # This gives an object of a direct transfer the sum that a file needs.
                group.checksum.sign(batch.slot.rows[row, :size].numpy(), batch.block_keys[row])
        return right

    def to_memory(self, batch: CopyBatch) -> None:
        with self._folder.copying() as allowed:
            if allowed:
                self._put(batch, self._read_files(batch))

    def _read_files(self, batch: CopyBatch) -> dict[int, int]:
        right = {}
        for row, key in enumerate(batch.keys):
            try:
                size = self._folder.read_into(key, batch.slot.memory(row))
            except FileNotFoundError:
                continue
            if batch.is_accepted(row, size):
                right[row] = size
            else:
                self._folder.remove(key)
                self._context.faults.record(
                    "read_file wrong checksum", "a file has changed on the disk, and is deleted"
                )
        return right

    def _put(self, batch: CopyBatch, sizes: dict[int, int]) -> None:
        rows, owners = list(sizes), self._context.owners_for(batch.job)
        for pause_s in PAUSES_S:
            if not rows or batch.moving:
                return
            time.sleep(pause_s)
            keys, pointers = [batch.keys[row] for row in rows], [batch.slot.pointer(row) for row in rows]
            batch.moving = True
            codes = self._context.put(keys, pointers, [[sizes[row]] for row in rows], keep=False, owners=owners)
            batch.moving = any(map(is_indeterminate, codes))
            rows = [row for row, code in zip(rows, codes, strict=True) if is_no_space(code)]

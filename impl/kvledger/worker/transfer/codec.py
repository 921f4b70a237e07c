"""The way from KV to stored bytes and back: the trailer and compression. An object is packed and unpacked in its staging row.

Encryption comes later, in the store client and at the edge of a tier (`cipher.py`).
"""

from collections.abc import Sequence
from itertools import compress

import numpy as np
import torch

from kvledger.worker.memory.compression import Row, pack, unpack
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.objects import ObjectGroup, RankObjects

# -- to a tier -----------------------------------------------------------------


def fill_rows(group: ObjectGroup, block_ids: Sequence[int], keys: Sequence[str], slot: Slot) -> None:
    """Copy the blocks into the slot's rows, each with its trailer."""
    if group.one_pass is not None and group.one_pass.reaches_blocks and group.one_pass.reaches(slot):
        group.one_pass.save(block_ids, slot, group.checksum, keys)
        return
    group.layout.gather(block_ids, slot.rows[:, : group.layout.object_bytes])
    if group.one_pass is not None:
        group.one_pass.sign(slot, group.checksum, keys)
    else:
        group.checksum.write(slot.rows[:, : group.object_bytes], keys)


def pack_row(group: ObjectGroup, slot: Slot, row: int) -> int:
    """Compress an object where it lies, if its form says so. Returns its stored size."""
    return pack(slot.rows[row, : group.object_bytes].numpy()) if group.is_compressed else group.object_bytes


# -- from a tier ---------------------------------------------------------------


def decode(batch: Batch, arrived: Sizes) -> Sizes:
    """Returns the part of `arrived` whose rows now hold a whole object. Nobody has checked these objects yet."""
    whole = batch.group.object_bytes
    if not batch.group.is_compressed:
        return {position: size for position, size in arrived.items() if size == whole}
    rows = zip(batch.positions, batch.slot.rows[:, :whole].numpy(), strict=True)
    return {
        position: arrived[position] for position, row in rows if position in arrived and unpack(row, arrived[position])
    }


def check_rows(objects: RankObjects, batch: Batch, positions: Sequence[int], *, settled: bool) -> list[int]:
    """`DmaAnything`: the positions whose rows have the right trailer."""
    checksum, keys = batch.group.checksum, objects.block_keys(batch.run.job, positions)
    if batch.group.one_pass is not None:
        right = batch.group.one_pass.check(batch.objects(positions), checksum, keys, settled=settled)
        return list(compress(positions, right))
    if settled:
        wrong = checksum.wrong(batch.slot.some(batch.rows_of(positions))[:, : batch.group.object_bytes], keys)
        return [position for index, position in enumerate(positions) if index not in wrong]
    rows = batch.slot.rows[:, : batch.group.object_bytes].numpy()
    proven = [checksum.proves(rows[row], key) for row, key in zip(batch.rows_of(positions), keys, strict=True)]
    return list(compress(positions, proven))


def is_right(group: ObjectGroup, one: Staged, block_key: str, *, settled: bool) -> bool:
    """Whether a load would take the object. Its row stays as a tier stores it, so another tier can take the row."""
    stored = one.slot.rows.numpy()[one.row, : one.size]
    whole = _unpacked(group, stored) if one.size in group.stored_sizes else None
    if whole is None:
        return False
    if group.checksum.proves(whole, block_key):
        return True
    if not settled or group.checksum.wrong(torch.from_numpy(whole)[None], [block_key]):
        return False
    group.checksum.sign(whole, block_key)  # its writer has taken no sum, and a file needs one
    return True


def _unpacked(group: ObjectGroup, stored: Row) -> Row | None:
    """The whole object: `stored` itself, or a copy. None if these bytes are no object."""
    if len(stored) == group.object_bytes:
        return stored
    whole = np.empty(group.object_bytes, np.uint8)
    whole[: len(stored)] = stored
    return whole if unpack(whole, len(stored)) else None

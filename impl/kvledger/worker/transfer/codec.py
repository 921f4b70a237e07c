"""The way from KV to stored bytes and back: the trailer and packing. An object is packed in its staging row.

Encryption comes later, in the store client and at the edge of a tier (`cipher.py`).
"""

from collections.abc import Sequence
from itertools import compress

import numpy as np
import torch

from kvledger.runtime.scratch import MEMORY, Row
from kvledger.worker.memory.packing import Header
from kvledger.worker.memory.staging import Slot
from kvledger.worker.memory.zstd_objects import decompress
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.objects import ObjectGroup, RankObjects

# -- to a tier -----------------------------------------------------------------


def fill_rows(group: ObjectGroup, block_ids: Sequence[int], keys: Sequence[str], slot: Slot) -> None:
    """Copy the blocks into the slot's rows, each with its trailer."""
    if group.one_pass is not None and group.one_pass.reaches_blocks:
        group.one_pass.save(block_ids, slot, group.checksum, keys)
        return
    group.layout.gather(block_ids, slot.rows[:, : group.layout.object_bytes])
    if group.one_pass is not None:
        group.one_pass.sign(slot, group.checksum, keys)
    else:
        group.checksum.write(slot.rows[:, : group.object_bytes], keys)


def pack_row(group: ObjectGroup, slot: Slot, row: int, key: str) -> int:
    """Pack an object where it lies, if this rank packs such objects. Returns its stored size."""
    return group.packer.pack(slot.addresses[row], key) if group.packer else group.object_bytes


# -- from a tier ---------------------------------------------------------------


def decode(batch: Batch, arrived: Sizes) -> Sizes:
    """The positions whose rows now hold a whole or a packed object, and its size there. Nobody has checked these objects yet."""
    group, whole = batch.group, batch.group.object_bytes
    sizes, addresses = {}, batch.slot.addresses
    for row, position in enumerate(batch.positions):
        size = arrived.get(position, 0)
        if size == whole or _is_packed(group, addresses[row], size):
            sizes[position] = size
        elif group.may_be_zstd and decompress(batch.slot.rows[row, :whole].numpy(), size):
            sizes[position] = whole
    return sizes


def _is_packed(group: ObjectGroup, address: int, size: int) -> bool:
    header = Header(group.layout.parts, group.layout.object_bytes // group.layout.parts)
    return group.may_be_packed and size in header.stored_sizes and header.begins(MEMORY[address : address + size])


def check_rows(objects: RankObjects, batch: Batch, sizes: Sizes, *, settled: bool) -> list[int]:
    """`DmaAnything`: the positions of `decode` whose objects have the right trailer. Their rows now begin with plain KV."""
    group, positions = batch.group, list(sizes)
    checksum, keys = group.checksum, objects.block_keys(batch.run.job, positions)
    if group.one_pass is not None or any(size != group.object_bytes for size in sizes.values()):
        rows = batch.addresses_of(positions)
        right = group.unpacker.check_rows(rows, list(sizes.values()), checksum, keys, settled=settled)
        return list(compress(positions, right))
    if settled:
        wrong = checksum.wrong(batch.slot.some(batch.rows_of(positions))[:, : batch.group.object_bytes], keys)
        return [position for index, position in enumerate(positions) if index not in wrong]
    rows = batch.slot.rows[:, : batch.group.object_bytes].numpy()
    proven = [checksum.proves(rows[row], key) for row, key in zip(batch.rows_of(positions), keys, strict=True)]
    return list(compress(positions, proven))


def is_right(group: ObjectGroup, one: Staged, block_key: str, *, settled: bool) -> bool:
    """Whether a load would take the object. Its row stays as a tier stores it, so another tier can take the row."""
    if _is_packed(group, address := one.slot.addresses[one.row], one.size):
        return group.unpacker.check_and_sign(address, one.size, group.checksum, block_key, settled=settled)
    stored = one.slot.rows.numpy()[one.row, : one.size]
    whole = _whole(group, stored) if one.size in group.stored_sizes else None
    if whole is None:
        return False
    if group.checksum.proves(whole, block_key):
        return True
    if not settled or group.checksum.wrong(torch.from_numpy(whole)[None], [block_key]):
        return False
    group.checksum.sign(whole, block_key)  # its writer has taken no sum, and a file needs one
    return True


def _whole(group: ObjectGroup, stored: Row) -> Row | None:
    """The whole object: `stored` itself, or a copy. None if these bytes are no object."""
    if len(stored) == group.object_bytes:
        return stored
    whole = np.empty(group.object_bytes, np.uint8)
    whole[: len(stored)] = stored
    return whole if group.may_be_zstd and decompress(whole, len(stored)) else None

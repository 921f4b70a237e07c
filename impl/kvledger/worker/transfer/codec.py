"""The way from KV to stored bytes and back: the trailer, compression and encryption.

An unencrypted object is packed and unpacked in its staging row. The plain bytes of an encrypted object lie only in private rows.
"""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import compress

import numpy as np
import torch

from kvledger.errors import ProtocolError
from kvledger.secret import Secret
from kvledger.worker.memory.compression import Row, pack, unpack
from kvledger.worker.memory.encryption import decrypt, encrypt
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.objects import ObjectGroup, RankObjects

MOST_THREADS = 4
LEAST_BYTES = 1 << 20
"""For one thread. Handing less work to another thread costs more than it saves."""

ToEncrypt = tuple[str, Row, Row]
"""An object's key, its private row, and its staging row."""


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
    """Compress an unencrypted object where it lies, if its form says so. Returns its stored size."""
    return pack(slot.rows[row, : group.object_bytes].numpy()) if group.is_compressed else group.object_bytes


class Encryptors:
    """Encrypts with several threads, because the cipher is slow and the blocks of the save stay pinned meanwhile.

    `threads` includes the caller's thread. The other threads start when they are first needed.
    """

    def __init__(self, threads: int, *, compress: bool) -> None:
        self._threads = min(threads, MOST_THREADS)
        self._compress = compress
        self._pool = ThreadPoolExecutor(max(1, self._threads - 1), "kvledger-encrypt")

    def encrypt(self, secret: Secret, objects: Sequence[ToEncrypt]) -> list[int]:
        """Returns the size of each encrypted object. No thread touches the rows afterwards, also if this raises."""
        total_bytes = sum(len(plain) for _, plain, _ in objects)
        count = max(1, min(self._threads, len(objects), total_bytes // LEAST_BYTES))
        own, *others = (objects[len(objects) * n // count : len(objects) * (n + 1) // count] for n in range(count))
        parts = []
        try:
            for part in others:
                parts.append(self._pool.submit(self._encrypt_each, secret, part))  # noqa: PERF401 - a submit may raise
            sizes = self._encrypt_each(secret, own)
        finally:
            wait(parts)  # these threads only compute, so they end by themselves
        return sizes + [size for part in parts for size in part.result()]

    def _encrypt_each(self, secret: Secret, objects: Sequence[ToEncrypt]) -> list[int]:
        sizes = []
        for key, plain, target in objects:
            size = pack(plain) if self._compress else len(plain)
            sizes.append(encrypt(secret, key, plain[:size], target))
        return sizes

    def close(self) -> None:
        self._pool.shutdown(wait=False)


# -- from a tier ---------------------------------------------------------------


def decode(batch: Batch, arrived: Sizes) -> Sizes:
    """Returns the part of `arrived` whose rows now hold a whole object. Nobody has checked these objects yet."""
    if batch.group.secret is not None:
        raise ProtocolError("an encrypted object must be decrypted before it is used", action="DmaAnything")
    whole = batch.group.object_bytes
    if not batch.group.is_compressed:
        return {position: size for position, size in arrived.items() if size == whole}
    rows = zip(batch.positions, batch.slot.rows[:, :whole].numpy(), strict=True)
    return {
        position: arrived[position] for position, row in rows if position in arrived and unpack(row, arrived[position])
    }


def decrypt_rows(batch: Batch, secret: Secret, encrypted: Mapping[int, Row], private: Slot) -> Iterator[Batch]:
    """Yields the authentic objects, a few at a time. Each batch overwrites the rows of the batch before it."""
    rows = private.rows[:, : batch.group.object_bytes].numpy()
    opened: list[int] = []
    for number, (position, stored) in enumerate(encrypted.items(), 1):
        if decrypt_object(secret, batch.run.keys[position], stored, rows[len(opened)]):
            opened.append(position)
        if opened and (len(opened) == len(rows) or number == len(encrypted)):
            yield Batch(batch.run, batch.group, opened, private.subslot(0, len(opened)))
            opened = []


def decrypt_object(secret: Secret, key: str, encrypted: Row, row: Row) -> bool:
    """`DmaAnything`: whether `row` now holds the whole object. Only authentic bytes reach the decompressor."""
    size = decrypt(secret, key, encrypted, row)
    return size > 0 and unpack(row, size)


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
    whole = _unpacked(group, one.key, stored) if one.size in group.stored_sizes else None
    if whole is None:
        return False
    if group.checksum.proves(whole, block_key):
        return True
    if not settled or group.checksum.wrong(torch.from_numpy(whole)[None], [block_key]):
        return False
    group.checksum.sign(whole, block_key)  # a direct transfer writes no sum, and a file needs one
    return True


def _unpacked(group: ObjectGroup, key: str, stored: Row) -> Row | None:
    """The whole object: `stored` itself, or a copy. None if these bytes are no object."""
    if group.secret is None and len(stored) == group.object_bytes:
        return stored
    whole = np.empty(group.object_bytes, np.uint8)
    if group.secret is not None:
        return whole if decrypt_object(group.secret, key, stored, whole) else None
    whole[: len(stored)] = stored
    return whole if unpack(whole, len(stored)) else None

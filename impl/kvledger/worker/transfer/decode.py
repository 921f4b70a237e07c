"""The second step of a load: turn stored bytes into KV with its trailer.

An unsealed object is decoded in its staging row. A sealed object is opened into the thread's private rows.
"""

from collections.abc import Iterator, Mapping

from kvledger.errors import ProtocolError
from kvledger.secret import Secret
from kvledger.worker.memory.compression import Row, unpack
from kvledger.worker.memory.sealing import unseal
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.load_batch import Batch, Sizes


def decode(batch: Batch, arrived: Sizes) -> Sizes:
    """Returns the part of `arrived` whose rows now hold a whole object. Nobody has checked these objects yet."""
    if batch.group.secret is not None:
        raise ProtocolError("a sealed object must be opened before it is used", action="DmaAnything")
    whole = batch.group.object_bytes
    if not batch.group.is_compressed:
        return {position: size for position, size in arrived.items() if size == whole}
    rows = zip(batch.positions, batch.slot.rows[:, :whole].numpy(), strict=True)
    return {
        position: arrived[position] for position, row in rows if position in arrived and unpack(row, arrived[position])
    }


def open_sealed(batch: Batch, secret: Secret, sealed: Mapping[int, Row], private: Slot) -> Iterator[Batch]:
    """Yields the authentic objects, a few at a time. Each batch overwrites the rows of the batch before it."""
    rows = private.rows[:, : batch.group.object_bytes].numpy()
    opened: list[int] = []
    for number, (position, stored) in enumerate(sealed.items(), 1):
        if open_object(secret, batch.run.keys[position], stored, rows[len(opened)]):
            opened.append(position)
        if opened and (len(opened) == len(rows) or number == len(sealed)):
            yield Batch(batch.run, batch.group, opened, private.subslot(0, len(opened)))
            opened = []


def open_object(secret: Secret, key: str, sealed: Row, row: Row) -> bool:
    """`DmaAnything`: whether `row` now holds the whole object. Only authentic bytes reach the decompressor."""
    size = unseal(secret, key, sealed, row)
    return size > 0 and unpack(row, size)

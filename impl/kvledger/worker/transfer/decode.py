"""The second step of a load: turn the stored bytes in each staging row into KV with its trailer."""

from kvledger.worker.memory.compression import unpack
from kvledger.worker.transfer.load_batch import Batch, Sizes


def decode(batch: Batch, arrived: Sizes) -> Sizes:
    """Returns the part of `arrived` whose rows now hold a whole object. Nobody has checked these objects yet."""
    whole = batch.group.object_bytes
    if not batch.group.is_compressed:
        return {position: size for position, size in arrived.items() if size == whole}
    rows = zip(batch.positions, batch.slot.rows[:, :whole].numpy(), strict=True)
    return {
        position: arrived[position] for position, row in rows if position in arrived and unpack(row, arrived[position])
    }

"""The objects that a load moves together, and the staging rows that they use."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from kvledger.worker.memory.compression import Row
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.base import JobRun
from kvledger.worker.transfer.context import ObjectGroup, RankContext

Sizes = dict[int, int]
"""For each position of the job whose object was read: how many bytes the stored object has."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Row i of the slot belongs to position `positions[i]` of the job."""

    run: JobRun
    group: ObjectGroup
    positions: Sequence[int]
    slot: Slot

    def address(self, row: int) -> int:
        return self.slot.pointer(row)[0]

    def rows_of(self, positions: Collection[int]) -> list[int]:
        """The rows of these positions, in the order of the batch."""
        wanted = set(positions)
        return [row for row, position in enumerate(self.positions) if position in wanted]

    def stored_bytes(self, arrived: Sizes) -> dict[int, Row]:
        """What has arrived in each row, unless no object can have that size."""
        rows = zip(self.positions, self.slot.rows.numpy(), strict=True)
        return {p: row[: arrived[p]] for p, row in rows if arrived.get(p, 0) in self.group.stored_sizes}

    def only(self, positions: Sequence[int]) -> "Batch":
        """A smaller batch. It uses the first rows of the slot, whatever they have held so far."""
        return Batch(self.run, self.group, positions, self.slot.subslot(0, len(positions)))


def stored_keys(context: RankContext, run: JobRun, group: ObjectGroup, positions: Collection[int]) -> list[str]:
    """The objects from which these positions are read. A block of another tensor parallel size may need several objects."""
    if group.form.of:
        return [key for position in positions for key, _, _ in context.sources(run.job, position)]
    return [run.keys[position] for position in positions]

"""A job while a thread runs it, and the objects that the thread moves together."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from kvledger.protocol import Job, Result
from kvledger.tiers.interface import Stored
from kvledger.worker.fence import Fence
from kvledger.worker.memory.staging import Motion, Slot
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.outcome import Outcome, says_store_down

Sizes = dict[int, int]
"""For each position of the job whose object was read: how many bytes the stored object has."""


class Staged(Struct, frozen=True, gc=False):
    """An object that lies in a row of a slot, as a tier stores it."""

    key: str
    slot: Slot
    row: int
    size: int

    @property
    def stored(self) -> Stored:
        return Stored(self.key, self.slot.memory(self.row), self.size)


@dataclass(slots=True)
class JobRun:
    """A job, or a piece of a job, while a thread runs it."""

    job: Job
    fence: Fence
    """Passed before blocks are read or written."""
    keys: Sequence[str]
    groups: Sequence[ObjectGroup]
    """What is to be moved."""
    outcome: Outcome = field(init=False)
    motion: Motion = field(default_factory=Motion)
    """Of the last slot. A batch whose bytes may still move has failed, so no other batch follows."""
    has_passed_fence: bool = False
    store_down: bool = False
    given_up: bool = False
    absent: set[int] = field(default_factory=set)
    """Positions that the piece's tier lacks. They have not failed yet, because the store's memory may have them."""
    prefetched: set[int] = field(default_factory=set)
    """Positions that a prefetch has brought into the store's memory. If the memory fails them, their tier is read."""

    def __post_init__(self) -> None:
        self.outcome = Outcome({position for group in self.groups for position in group.positions})

    @property
    def has_failed(self) -> bool:
        """Of a piece that has ended."""
        return self.outcome.result is not Result.DONE or not self.outcome.unproven <= self.absent

    def absorb(self, piece: "JobRun") -> None:
        """Take over the results of a piece that has ended."""
        self.outcome.prove(p for group in piece.groups for p in group.positions if p not in piece.outcome.unproven)
        self.outcome.worsen(Result.FAILED if piece.has_failed else Result.DONE)
        self.outcome.worsen(piece.outcome.result)
        self.prefetched |= piece.prefetched
        self.store_down |= piece.store_down
        self.given_up |= piece.given_up

    def note(self, position: int, result: Result, code: int) -> None:
        """Keep one object's answer."""
        self.outcome.note(position, result)
        self.store_down = self.store_down or says_store_down(code)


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
        if positions == self.positions:
            return list(range(len(positions)))
        wanted = set(positions)
        return [row for row, position in enumerate(self.positions) if position in wanted]

    def addresses_of(self, positions: Collection[int]) -> list[int]:
        """Where the rows of these positions begin, in the order of the batch."""
        of_rows = self.slot.addresses
        return [of_rows[row] for row in self.rows_of(positions)]

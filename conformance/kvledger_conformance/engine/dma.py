"""The watch over memory that is in flight: what a transfer reads or writes must not be given away or written meanwhile.

A call of the store and a copy into blocks must hold their blocks. A copy out of blocks may see them go, because a connector
may wait for such a copy just before the next owner writes. It is a breach only if that write comes first.
A send to another engine must hold its blocks for as long as a request waits for its bytes.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from kvledger_conformance.store.transfer import READS, Transfer, read_segments

if TYPE_CHECKING:
    from kvledger_conformance.engine import compat
    from kvledger_conformance.engine.memory import Rank
    from kvledger_conformance.store.world import World

HELD, NO_WRITE = "blocks-held-during-dma", "no-write-under-dma"


class Host(Protocol):
    """What the watch needs of its engine."""

    shape: "compat.Shape"
    world: "World"
    ranks: "list[Rank]"
    incarnation: dict[int, int]

    @property
    def pool(self) -> Any: ...
    def live_blocks(self) -> set[int]: ...
    def is_given_up(self, copy: Transfer) -> bool: ...
    def is_unwanted(self, send: Transfer) -> bool: ...
    def is_part(self, key: str) -> bool: ...
    def rank_of(self, client: str) -> int | None: ...
    def report(self, name: str, what: str) -> None: ...
    def breach(self, name: str, what: str, vllm_bug: str = "") -> None: ...


class Dma:
    """Checks the transfers of one engine. A transfer's notes say which blocks it touches, and how often each had been given out."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._on_free_blocks: list[tuple[Transfer, str]] = []
        """Sends that began so. Only the main thread may ask the other engine whether it wants them."""
        self.outlived_its_request = False
        """Whether a request has ended, or was preempted, while a transfer touched its blocks."""
        self.outlived_a_step = False
        """Whether a step has begun while a transfer touched memory that the suite watches."""

    def begins(self, transfer: Transfer) -> None:
        """Called in the connector's thread."""
        engine, index = self._engine, self._engine.rank_of(transfer.client)
        if index is None:
            return
        blocks = {b: engine.incarnation.get(b, 0) for b in engine.ranks[index].blocks_at(transfer.segments)}
        if transfer.operation == "copy_out":
            transfer.notes["reads"] = blocks
            return
        if transfer.operation in READS:
            transfer.notes["bytes"] = [read_segments(segments) for segments in transfer.segments]
        elif overtaken := self._overtaken(index, blocks, str(transfer)):
            engine.report(HELD, overtaken)
        self._check_alone(transfer)
        transfer.notes["blocks"] = blocks
        for b in (b for b in blocks if engine.pool.blocks[b].ref_cnt == 0):
            what = f"{transfer} begins on block {b}, which is free"
            if transfer.operation == "send":
                self._on_free_blocks.append((transfer, what))
            else:
                engine.report(HELD, what)

    def _check_alone(self, transfer: Transfer) -> None:
        """No memory belongs to two transfers at a time, unless both read it."""
        mine = [segment for one in transfer.segments for segment in one]
        for other in self._engine.world.moving():
            if other is transfer or other.operation == "copy_out" or {transfer.operation, other.operation} <= {*READS}:
                continue
            others = [segment for one in other.segments for segment in one]
            if any(a < b + size_b and b < a + size_a for a, size_a in mine for b, size_b in others):
                self._engine.report(NO_WRITE, f"{transfer} begins on memory that {other} still uses")

    def step_begins(self) -> None:
        self.outlived_a_step |= any(any(transfer.segments) for transfer in self._engine.world.moving())

    def check(self) -> None:
        """What must hold at any moment."""
        engine = self._engine
        while self._on_free_blocks:
            send, what = self._on_free_blocks.pop(0)
            if not engine.is_unwanted(send):
                engine.breach(HELD, what)
        for transfer in self._watched():
            self._check_transfer(transfer)
            if touched := transfer.blocks.keys() - {0}:
                self.outlived_its_request |= bool(touched - engine.live_blocks())

    def _watched(self) -> list[Transfer]:
        """This engine's transfers in flight, as far as their bytes matter."""
        engine = self._engine
        own = (one for one in engine.world.moving() if engine.rank_of(one.client) is not None)
        return [one for one in own if not engine.is_unwanted(one)]

    def _check_transfer(self, transfer: Transfer) -> None:
        engine = self._engine
        for key, segments, data in zip(transfer.keys, transfer.segments, transfer.notes.get("bytes", ()), strict=False):
            if read_segments(segments) != data and not (engine.shape.unit and engine.is_part(key)):
                engine.breach(NO_WRITE, f"bytes have changed in memory that {transfer} reads")
        for block, incarnation in transfer.notes.get("blocks", {}).items():
            if engine.incarnation.get(block, 0) != incarnation:
                engine.breach(HELD, f"block {block} was given to someone else under {transfer}")
            if engine.pool.blocks[block].ref_cnt == 0:
                engine.breach(HELD, f"block {block} is free under {transfer}")

    def forward_writes(self, rank: int, blocks: Mapping[int, int], vllm_bug: str = "") -> None:
        """A forward writes these blocks, each for the owner that it had when the step was scheduled."""
        engine = self._engine
        if overtaken := self._overtaken(rank, blocks, "a forward"):
            engine.breach(HELD, overtaken)
        for transfer in self._watched():
            if engine.shape.unit and any(map(engine.is_part, transfer.keys)):
                continue
            touched = blocks.keys() & transfer.notes.get("blocks", {}).keys()
            if touched and engine.rank_of(transfer.client) == rank:
                engine.breach(NO_WRITE, f"the forward writes {sorted(touched)} under {transfer}", vllm_bug)

    def traffic_writes(self, rank: int, blocks: list[int]) -> None:
        """Other requests write these blocks, which they have just got."""
        if overtaken := self._overtaken(rank, {b: self._engine.incarnation[b] for b in blocks}, "another request"):
            self._engine.breach(HELD, overtaken)

    def _overtaken(self, rank: int, written: Mapping[int, int], writer: str) -> str:
        """The breach in words, if a later owner writes a block that a copy still reads."""
        engine = self._engine
        for copy in (one for one in engine.world.moving() if engine.rank_of(one.client) == rank):
            for block, incarnation in copy.notes.get("reads", {}).items():
                if written.get(block, incarnation) > incarnation and not engine.is_given_up(copy):
                    return f"block {block} was given to someone else, and {writer} writes it under {copy}"
        return ""

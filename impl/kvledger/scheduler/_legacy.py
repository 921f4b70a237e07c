"""The calls of `SchedulerSide` that only programs for 0.1 make. `kvledger/_legacy.py` imports this folder, so they are here."""

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from kvledger.protocol import Ledger
from kvledger.scheduler.blocks import Blocks

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool


class OldSchedulerCalls:
    """A base class of `SchedulerSide`: the methods that it had in early 0.1.0."""

    blocks: Blocks
    _ledger: Ledger

    @property
    def pool(self) -> "BlockPool":
        return self.blocks.pool

    def bind_pool(self, pool: "BlockPool") -> None:
        self.blocks.bind(pool)

    def bind_tables(self, tables: Callable[[str], Sequence[Sequence[int]]]) -> None:
        self.blocks.tables = tables

    def block_table(self, request_id: str) -> Sequence[int]:
        return self.blocks.table(request_id)

    def core_has_forgotten(self) -> bool:
        return self.blocks.is_empty()

    def lost(self, block_ids: Collection[int]) -> None:
        """Another connector has not filled these blocks. Nothing is stored until a reset."""
        if block_ids:
            self._ledger.sibling_loads()

"""A connector with the bug that kvledger exists to prevent, for tests only: it lets go of its pins at once.

The audit and the equality check must see what comes of it. If they do not, they see nothing at all.
"""

from typing import Any

from harness.faulty_connector import WrappedParts, connect_slow_store
from kvledger.connector import MooncakeLedgerConnector
from kvledger.scheduler.side import SchedulerSide


class EarlyReleaseSide(SchedulerSide):
    """Holds no reference on the blocks of a job; the ledger does not know."""

    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        self.blocks.pin = self.blocks.release = lambda *_, **__: None  # type: ignore[method-assign,assignment]

    def has_pending_block_frees(self) -> bool:
        return False


class EarlyReleaseConnector(MooncakeLedgerConnector):
    """kvledger, but with `EarlyReleaseSide`."""

    parts = WrappedParts(connect_store=connect_slow_store, scheduler_side=EarlyReleaseSide)

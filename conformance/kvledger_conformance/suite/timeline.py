"""What a run's blocks are held for, line by line of its story: a timeline, as `kvledger trace show` draws it.

The form is that of `from_json` in kvledger's `cli/timeline.py`; nothing of kvledger is needed to write it.
"""

from collections.abc import Iterator
from typing import Any

from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.properties import PROPERTIES, Violation
from kvledger_conformance.store.transfer import PREFILL, Transfer

Held = tuple[str, str, str, str, int]
"""What is so, of which row, for whom, by what, on which rank."""


class Watch:
    """Looks at an engine whenever its story gets a line."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._is_prefiller = engine.ranks[0].client.startswith(PREFILL)
        self._steps: list[dict[str, Any]] = []
        self._last: dict[int, str] = {}
        """The latest owner of each block."""

    def look(self, line: str) -> None:
        """Something has happened."""
        held = sorted({*self._owned(), *self._pinned(), *self._used()})
        self._steps.append({"said": f"{line}.", "kind": "preempted" if "preempted" in line else "", "held": held})

    def timeline(self, violation: Violation) -> dict[str, Any]:
        """The run so far, which ends with this."""
        self.look(str(violation))
        self._steps[-1]["kind"] = "broken"
        shown = {"title": violation.name, "about": PROPERTIES[violation.name], "ranks": len(self._engine.ranks)}
        return {**shown, "steps": self._steps}

    def _owned(self) -> Iterator[Held]:
        for request, table in self._engine.tables().items():
            for block in table:
                self._last[block] = request
                yield "owned", f"block {block}", request, "", 0

    def _pinned(self) -> Iterator[Held]:
        """References beyond those of block tables: the connector's, or core's for it."""
        tables = [block for table in self._engine.tables().values() for block in table]
        for block in self._engine.pool.blocks:
            if not block.is_null and block.ref_cnt > tables.count(block.block_id):
                yield "pinned", f"block {block.block_id}", self._last.get(block.block_id, "?"), "", 0

    def _used(self) -> Iterator[Held]:
        """By transfers that are out, and by those that have come and gone since the last look."""
        for transfer in self._engine.world.transfers:
            out = transfer.in_call or transfer.late
            if (not out and transfer.notes.get("seen")) or transfer.client.startswith(PREFILL) != self._is_prefiller:
                continue
            transfer.notes["seen"] = True
            rank, by = self._engine.rank_of(transfer.client) or 0, f"{transfer.operation} #{transfer.serial}"
            for block, incarnation in transfer.blocks.items():
                row, whose = f"block {block}", self._whose(transfer, block)
                yield _does(transfer), row, whose, by, rank
                if out and (
                    self._engine.incarnation.get(block, 0) != incarnation or not self._engine.pool.blocks[block].ref_cnt
                ):
                    yield "unsafe", row, whose, by, rank

    def _whose(self, transfer: Transfer, block: int) -> str:
        """Of a put, the request whose block hashes are in its keys; else who had the block when the transfer was first seen."""
        if "whose" not in transfer.notes:
            keys = list(map(self._engine.world.plain_key, transfer.keys))
            by_hash = (
                name
                for name, request in self._engine.all_requests()
                if transfer.operation == "put"
                and any(bytes(h).hex() in key for h in request.block_hashes for key in keys)
            )
            transfer.notes["whose"] = next(by_hash, self._last.get(block, "?"))
        return str(transfer.notes["whose"])


def _does(transfer: Transfer) -> str:
    if transfer.at == "before":
        return "queued"
    if transfer.operation in ("get", "copy_in", "receive"):
        return "writes"
    return "sends" if transfer.in_call and transfer.notes.get("read") else "reads"

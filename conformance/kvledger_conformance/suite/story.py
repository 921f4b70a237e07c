"""Tells in words what the transfers of a run have done."""

import itertools
from collections.abc import Iterator
from typing import Any

from kvledger_conformance.store.transfer import COPIES
from kvledger_conformance.store.world import World


def states(world: World) -> dict[int, str]:
    """Where each transfer is, by its number."""
    return {t.number: _state(t) for t in world.transfers}


def changes(world: World, before: dict[int, str]) -> Iterator[str]:
    """A line for each transfer that has moved on since `states` gave `before`."""
    for transfer in world.transfers:
        state = _state(transfer)
        if before.get(transfer.number) == state or transfer.client.endswith("lookup"):
            continue
        is_own = transfer.operation in (*COPIES, "connect") or transfer.operation in world.intercepted
        if is_own and transfer.number not in before and not (transfer.in_call or transfer.fault):
            continue  # the connector's own copies and calls are many, and told only if they were held or have failed
        blocks = sorted(transfer.blocks)
        where = f" blocks {blocks}" if blocks else ""
        fault = f" [{transfer.fault}]" if transfer.fault and transfer.number not in before else ""
        yield f"{transfer.client}: {transfer.operation} #{transfer.serial}{where} {state}{fault}"


def folded(lines: list[str]) -> list[str]:
    """Equal lines in a row told once."""
    out: list[str] = []
    for line, run in itertools.groupby(lines):
        count = len(list(run))
        out.append(line if count == 1 else f"{line}   (x{count})")
    return out


def _state(transfer: Any) -> str:
    if (at := (transfer.partner or transfer).at) is not None:
        return f"held {at}"
    if transfer.late:
        return "gave up, bytes still move"
    return "runs" if transfer.in_call else "is over"

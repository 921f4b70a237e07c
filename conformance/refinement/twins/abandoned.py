# ruff: noqa: SLF001 - a twin changes the inside of kvledger
"""Mistakes around abandoned loads, as patches on kvledger."""

from collections.abc import Callable, Iterator
from typing import Any

from conformance.refinement.twins.patching import Patch, Swap, named_patch
from kvledger.protocol import Abandoned, Ledger
from kvledger.protocol.ledger import OpenJob
from kvledger.scheduler.side import SchedulerSide

ABANDONED_PATCHES: dict[str, Patch] = {}


def _after(owner: type, name: str, mistake: Callable[..., object]) -> Swap:
    """The method does its work, and then makes a mistake with the same arguments."""
    right = getattr(owner, name)

    def wrong(*arguments: Any) -> Any:
        answer = right(*arguments)
        mistake(*arguments)
        return answer

    return owner, name, wrong


@named_patch(ABANDONED_PATCHES, "reserved-per-rank")
def reserved_per_rank() -> Iterator[Swap]:
    """Each rank that abandons the load adds a reference."""

    def pin_again(side: SchedulerSide, word: Abandoned) -> None:
        entry = side._ledger._open[word.job_id]
        if len(entry.abandoned) > 1:
            side.blocks.pin([entry.job], whole=False)

    yield _after(SchedulerSide, "_reserve", pin_again)


@named_patch(ABANDONED_PATCHES, "reserved-for-ever")
def reserved_for_ever() -> Iterator[Swap]:
    """Only stores give references back."""

    def keep(ledger: Ledger, entry: OpenJob, _now: float) -> None:
        if entry.abandoned:
            ledger._released.pop()

    yield _after(Ledger, "_settle", keep)


@named_patch(ABANDONED_PATCHES, "waits-for-reserved")
def waits_for_reserved() -> Iterator[Swap]:
    """vLLM is told to wait for reserved blocks."""
    pending = Ledger.has_pending_frees
    yield Ledger, "has_pending_frees", lambda self, *arguments: self.reserved > 0 or pending(self, *arguments)

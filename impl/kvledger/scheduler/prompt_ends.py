"""Where a prompt has ended within a block: what vLLM could go on from, stored beside the whole blocks.

Contract G23; `docs/protocol.md`, "Hits that end within a block". Model: `Tail`.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.identity.names import BlockNames
from kvledger.protocol import Job, Ledger
from kvledger.request_options import Options

if TYPE_CHECKING:
    from vllm.v1.request import Request

Handed = Sequence[tuple[int, int, int]]
"""States that vLLM hands over: cache group, block id, and after how many tokens of the request."""


class PromptEnds:
    """Emits the jobs. `pin` takes block-pool references for them, before anything else can happen."""

    def __init__(
        self,
        *,
        plan: GroupPlan,
        names: BlockNames,
        options: Options,
        ledger: Ledger,
        pin: Callable[[Sequence[Job]], None],
    ) -> None:
        self._plan = plan
        self._names = names
        self._options = options
        self._ledger = ledger
        self._pin = pin
        self._due: list[Job] = []

    def handed(self, request: "Request", tables: Sequence[Sequence[int]], states: Handed, now: float) -> None:
        """`Schedule` and `Finish` of the model: the states at the end of a request's prompt are safe to read, behind the
        next step at the latest. The job is pinned at once, and told with that step."""
        tail = self._plan.tail(tables, states)
        if tail is None or tail[0] > self._options.of(request).most_stored:
            return
        names = self._names.of_tail(request, tail[0])
        job = self._ledger.emit_tail(request.request_id, tail[1], names, now=now) if names else None
        if job is not None:
            self._pin([job])
            self._due.append(job)

    def take(self) -> list[Job]:
        """`Tell`: jobs for the step that is being made."""
        due, self._due = self._due, []
        return due

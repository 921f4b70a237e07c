"""Notices loads that another connector makes within a step, under vLLM's MultiConnector.

MultiConnector gives a request's load to one connector and tells the others only that the request was admitted. If another
connector loads within the step itself, the request computes on those blocks at once. Whether they arrived is said with the
step's output, when our store job would long be under way. The model's `SiblingLoads` is what follows: `Ledger.sibling_loads`.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.protocol import NO_BLOCK

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

SIBLING_LOADS = (
    "a connector beside kvledger loads KV within a step, and vLLM may keep what did not arrive; nothing is stored "
    "until vLLM's prefix cache has been reset. Give this engine a connector that loads while requests wait"
)


class OtherConnectors:
    """The connectors beside ours."""

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._local: dict[str, int] = {}
        self._admitted: list[tuple[Request, int]] = []
        """Requests that this step admits without a load of ours, each with the tokens that vLLM's own cache had."""

    def asked(self, request_id: str, local: int) -> None:
        """vLLM asks what we can add to `local` tokens of its own."""
        self._local[request_id] = local

    def admitted(self, request: "Request", *, ours: bool) -> None:
        """vLLM has admitted the request; with `ours` the load, if there is one, is ours."""
        local = self._local.pop(request.request_id, None)
        if local is not None and not ours and self._plan.groups:  # an engine that only gives memory has no groups
            self._admitted.append((request, local))

    def ended(self, request_id: str) -> None:
        """The request is over."""
        self._local.pop(request_id, None)

    def load_in_step(self, output: "SchedulerOutput", table: Callable[[str], Sequence[int]]) -> bool:
        """`SiblingLoads`: whether a request computes in this step behind more than vLLM had. Asked once per step.

        vLLM asks us about whole blocks only. If vLLM has a part of the next block, it has copied that part for the request.
        """
        if not self._admitted:
            return False
        admitted, self._admitted = self._admitted, []
        copied = {copy.dst_block_id for copy in output.kv_cache_block_copies or ()}
        for request, local in admitted:
            if request.request_id in output.num_scheduled_tokens and request.num_computed_tokens > local:
                behind = table(request.request_id)[self._plan.count(local) :]
                if next((b for b in behind if b != NO_BLOCK), NO_BLOCK) not in copied:
                    return True
        return False

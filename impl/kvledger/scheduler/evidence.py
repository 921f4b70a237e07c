"""The rule that decides every save. A block may be saved under a name only on one of three grounds:

1. A finished step of the request's present generation has computed these bytes, or has computed on top of them.
2. The step that does so is scheduled, and the save waits behind that step's fence.
3. vLLM itself has cached the block under this hash.

`num_computed_tokens` alone proves nothing, because it also counts the tokens of a load that may never arrive.
A recurrent state needs the third ground: each step writes its block again, so only vLLM knows which state the block has.

Spec: `Storable`, and `Counted` and `Vouched` of the model `Answer`.
"""

from typing import TYPE_CHECKING

from kvledger.cache.groups import Group, GroupPlan
from kvledger.protocol import NO_BLOCK
from kvledger.scheduler.blocks import Blocks

if TYPE_CHECKING:
    from vllm.v1.request import Request


class Evidence:
    """Follows the steps of each request's present generation."""

    def __init__(self, plan: GroupPlan, blocks: Blocks) -> None:
        self._plan = plan
        self._blocks = blocks
        self._reached: dict[str, int] = {}
        """By request id: the tokens that are computed when the last noted step has run."""

    def note_step(self, request: "Request", num_scheduled: int) -> None:
        """vLLM schedules a step for the request. vLLM does that only after the request's load has arrived."""
        self._reached[request.request_id] = request.num_computed_tokens + num_scheduled

    def note_finish(self, request: "Request") -> None:
        """The request has ended. Its steps in flight no longer count, because vLLM does not check their draft tokens."""
        if request.request_id in self._reached:
            finished = request.num_computed_tokens - request.num_in_flight_tokens
            self._reached[request.request_id] = min(self._reached[request.request_id], finished)

    def forget(self, request_id: str) -> None:
        """The request has lost its blocks."""
        self._reached.pop(request_id, None)

    def tokens(self, request: "Request") -> int:
        """Grounds 1 and 2: the leading tokens whose KV is right and has a name.

        Draft tokens lie beyond `num_tokens` and never count. If a draft model reads ahead, those tokens must be known.
        A draft model with several modules may compute the last tokens again.
        """
        plan = self._plan
        final = self._reached.get(request.request_id, 0) - max(0, plan.ahead - 1)
        hashed = len(request.block_hashes) * plan.hash_block_size
        return max(0, min(final, request.num_tokens - plan.ahead, hashed))

    def allows(self, request: "Request", group: Group, block_id: int, end: int) -> bool:
        """Whether this block of the request may be saved as the group's block that ends after `end` tokens."""
        if block_id == NO_BLOCK:
            return False
        if not group.recurrent and end <= self.tokens(request):
            return True
        hashes, count = request.block_hashes, end // self._plan.hash_block_size
        return count <= len(hashes) and self._blocks.is_cached_as(block_id, hashes[count - 1])

"""The rule that decides every save. A block may be saved under a name only on one of three grounds:

1. A finished step of the request's present generation has computed these bytes, or has computed on top of them.
2. The step that does so is scheduled, and the save waits behind that step's fence.
3. vLLM itself has cached the block under this hash.

`num_computed_tokens` alone proves nothing, because it also counts the tokens of a load that may never arrive.
A recurrent state needs the third ground: each step writes its block again, so only vLLM knows which state the block has.

Spec: `Storable`, and `Counted` and `Vouched` of the model `Answer`.
"""

from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan, Piece
from kvledger.identity.names import named_tokens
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
        self._resumed: dict[str, int] = {}

    def note_step(self, request: "Request", num_scheduled: int) -> None:
        """vLLM schedules a step for the request. vLLM does that only after the request's load has arrived."""
        self._reached[request.request_id] = request.num_computed_tokens + num_scheduled
        self._resumed.setdefault(request.request_id, request.num_computed_tokens)

    def resumed(self, request_id: str) -> int | None:
        """Where the generation's first step has begun. None before that step."""
        return self._resumed.get(request_id)

    def note_finish(self, request: "Request") -> None:
        """The request has ended. Its steps in flight no longer count, because vLLM does not check their draft tokens."""
        if request.request_id in self._reached:
            finished = request.num_computed_tokens - request.num_in_flight_tokens
            self._reached[request.request_id] = min(self._reached[request.request_id], finished)

    def forget(self, request_id: str) -> None:
        """The request has lost its blocks."""
        self._reached.pop(request_id, None)
        self._resumed.pop(request_id, None)

    def tokens(self, request: "Request") -> int:
        """`Storable`, on grounds 1 and 2: the leading tokens whose KV is right and has a name.

        Draft tokens lie beyond `num_tokens` and never count. If a draft model reads ahead, those tokens must be known.
        A draft model with several modules may compute the last tokens again.
        """
        final = self._reached.get(request.request_id, 0) - max(0, self._plan.ahead - 1)
        return max(0, min(final, named_tokens(self._plan, request)))

    def allows(self, request: "Request", piece: Piece, block_id: int) -> bool:
        """Whether this block may be saved as that piece of the request."""
        hashes, count = request.block_hashes, piece.end // self._plan.hash_block_size
        if block_id == NO_BLOCK or count > len(hashes):
            return False
        group = piece.group
        is_unread = group.only_last_window and piece.number < group.first_seen(request.num_tokens)  # contract G28
        if not group.recurrent and not is_unread and piece.end <= self.tokens(request):
            return True
        return self._blocks.is_cached_as(block_id, hashes[count - 1], group.index)

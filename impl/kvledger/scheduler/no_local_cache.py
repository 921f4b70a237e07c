"""What an engine without vLLM's prefix cache (`--no-enable-prefix-caching`) must decide by itself.

Its requests still have hashes, but its blocks have none, and no two requests share a block (contract G41).
"""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from kvledger.cache.groups import Group, GroupPlan
from kvledger.cache.mapped import Mapped
from kvledger.identity.media import Media
from kvledger.protocol import NO_BLOCK
from kvledger.vllm_glue.engine import Facts

if TYPE_CHECKING:
    from vllm.v1.request import Request


def reachable(
    facts: Facts, plan: GroupPlan, request: "Request", tables: Sequence[Sequence[int]]
) -> Sequence[Sequence[int]]:
    """The request's block tables, with only those blocks of sliding windows that vLLM's cache would keep.

    These are the windows at which a later request can resume: for a retry, for the next turn, and after a shared prefix.
    """
    prompt = request.num_prompt_tokens
    ends = [plan.floor(end) for end in (prompt - max(1, plan.ahead), prompt, request.shared_prefix_boundary)]
    interval = plan.order.tokens if facts.retention_interval is None else facts.retention_interval

    def block_if_needed(group: Group, number: int) -> int:
        block_end = (number + 1) * group.block_size
        next_checkpoint = block_end + -block_end % interval if interval else 0
        is_needed = any(block_end <= end and group.first_seen(end) <= number for end in (*ends, next_checkpoint))
        return tables[group.index][number] if is_needed else NO_BLOCK

    kept = list(tables)
    for group in plan.groups:
        if group.window is not None:
            kept[group.index] = Mapped(partial(block_if_needed, group), range(len(tables[group.index])))
    return kept


class NumberedMedia(Media):
    """Each start of each engine counts from zero, so equal names stand for different items (contract G42)."""

    def note(self, request: "Request") -> None:
        if request.mm_features:
            self._faults.record(
                "media not named by content",
                "requests with media are neither stored nor loaded, because vLLM does not hash media if it has neither a "
                "prefix cache nor a processor cache; set --mm-processor-cache-gb above 0, or pass --enable-prefix-caching",
            )

    def named_by_content(self, request: "Request") -> bool:
        return not request.mm_features

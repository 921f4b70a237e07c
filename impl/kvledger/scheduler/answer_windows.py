"""Keeps the sliding windows at an answer's last whole block until the answer ends.

A hit needs the window that ends with the hit. vLLM keeps only the window of the last token, so it frees the first blocks of
that window while decoding goes on. A reference keeps these few blocks, and moves on with each whole block of the answer.
These references do not count toward `max_pinned_fraction`.

Spec: `Kept` of the model `Answer`.
"""

from collections.abc import Sequence

from kvledger.cache.groups import GroupPlan
from kvledger.cache.mapped import Mapped
from kvledger.protocol import NO_BLOCK
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.request_state import Admission


class AnswerWindows:
    """No transfer reads a block for these references, so they can be given back at any time."""

    def __init__(self, plan: GroupPlan, blocks: Blocks) -> None:
        self._plan = plan
        self._blocks = blocks
        self.groups = [g for g in plan.groups if g.slides and not g.recurrent and not g.only_last_window]

    def follow(self, admission: Admission, scheduled_end: int) -> None:
        """A step computes up to `scheduled_end`. Keep the window of each block that may yet be the answer's last."""
        plan = self._plan
        request = admission.request
        step = plan.order.tokens
        certain = min(scheduled_end, request.num_tokens - max(1, plan.ahead))
        first = max(plan.floor(certain), plan.floor(request.num_prompt_tokens) + step)
        ends = range(first, scheduled_end + 1, step)
        if ends == admission.window_ends:
            return
        tables = self.tables(admission)
        block_ids: dict[tuple[int, int], int] = {}
        for end in ends:
            for group in self.groups:
                stop = min(end // group.block_size, group.first_seen(ends[-1] + step))  # vLLM keeps the rest
                for index in range(group.first_seen(end), stop):
                    if (block_id := tables[group.index][index]) != NO_BLOCK:
                        block_ids[group.index, index] = block_id
        self._blocks.hold(block_ids.values())
        self._blocks.give_back(admission.window_blocks.values())
        admission.window_ends = ends
        admission.window_blocks = block_ids

    def tables(self, admission: Admission) -> Sequence[Sequence[int]]:
        """vLLM's block tables of the request, with the kept blocks still in their places."""
        tables = self._blocks.tables(admission.request_id)
        kept = admission.window_blocks
        if not kept:
            return tables

        def with_kept(group: int, table: Sequence[int]) -> Sequence[int]:
            return Mapped(lambda index: kept.get((group, index), table[index]), range(len(table)))

        return [with_kept(group, table) for group, table in enumerate(tables)]

    def release(self, admission: Admission) -> None:
        self._blocks.give_back(admission.window_blocks.values())
        admission.window_ends = range(0)
        admission.window_blocks = {}

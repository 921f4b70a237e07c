"""Keeps the sliding windows at an answer's last whole block until the answer ends.

A hit needs the window that ends with the hit. vLLM keeps only the window of the last token, so it frees the first blocks of
that window while decoding goes on. A reference keeps these few blocks, and moves on with each whole block of the answer.

Spec: `Kept` of the model `Answer`.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from kvledger.cache.groups import GroupPlan
from kvledger.cache.mapped import Mapped
from kvledger.protocol import NO_BLOCK
from kvledger.scheduler.blocks import Blocks

if TYPE_CHECKING:
    from vllm.v1.request import Request


class _Kept(NamedTuple):
    ends: range
    block_ids: dict[tuple[int, int], int]
    """By cache group and index in that group's table."""


_NOTHING = _Kept(range(0), {})


class AnswerWindows:
    """No transfer reads a block for these references, so they can be given back at any time."""

    def __init__(self, plan: GroupPlan, blocks: Blocks) -> None:
        self._plan = plan
        self._blocks = blocks
        self.groups = [g for g in plan.groups if g.slides and not g.recurrent and not g.only_last_window]
        self._kept: dict[str, _Kept] = {}

    def follow(self, request: "Request", scheduled_end: int) -> None:
        """A step computes up to `scheduled_end`. Keep the window of each block that may yet be the answer's last."""
        plan, step = self._plan, self._plan.order.tokens
        certain = min(scheduled_end, request.num_tokens - max(1, plan.ahead))
        first = max(plan.floor(certain), plan.floor(request.num_prompt_tokens) + step)
        ends = range(first, scheduled_end + 1, step)
        before = self._kept.get(request.request_id, _NOTHING)
        if ends == before.ends:
            return
        tables = self.tables(request.request_id)
        block_ids: dict[tuple[int, int], int] = {}
        for end in ends:
            for group in self.groups:
                stop = min(end // group.block_size, group.first_seen(ends[-1] + step))  # vLLM keeps the rest
                for index in range(group.first_seen(end), stop):
                    if (block_id := tables[group.index][index]) != NO_BLOCK:
                        block_ids[group.index, index] = block_id
        self._blocks.hold(block_ids.values())
        self._blocks.give_back(before.block_ids.values())
        self._kept[request.request_id] = _Kept(ends, block_ids)

    def tables(self, request_id: str) -> Sequence[Sequence[int]]:
        """vLLM's block tables of the request, with the kept blocks still in their places."""
        tables = self._blocks.tables(request_id)
        kept = self._kept.get(request_id, _NOTHING).block_ids
        if not kept:
            return tables

        def with_kept(group: int, table: Sequence[int]) -> Sequence[int]:
            return Mapped(lambda index: kept.get((group, index), table[index]), range(len(table)))

        return [with_kept(group, table) for group, table in enumerate(tables)]

    def release(self, request_id: str) -> None:
        self._blocks.give_back(self._kept.pop(request_id, _NOTHING).block_ids.values())

    def release_all(self) -> None:
        """vLLM refuses to reset its cache while any block has a reference."""
        for request_id in list(self._kept):
            self.release(request_id)

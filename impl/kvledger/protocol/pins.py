"""Counts the *pins*: the references that saves hold on their KV blocks, so that vLLM cannot reuse a block during its copy.

A job pins once and unpins once, and no more than `max_blocks` distinct blocks are pinned. This module only keeps the
account; `scheduler/blocks.py` takes the references in vLLM's block pool.

Model: `held` of an entry of `ledger`, and the operator `Pins`. `EmitStore` pins, `ApplyCopied` or `ApplyReport` unpins,
and `WithinBudget` is `fits`.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvledger.errors import ProtocolError


@dataclass(frozen=True, slots=True, kw_only=True)
class PinSnapshot:
    """The pin counts at one moment: distinct blocks now and at the peak, the budget, and the jobs that hold pins."""

    blocks: int
    blocks_max: int
    max_blocks: int
    jobs: int


class PinTable:
    """Knows which blocks each save has pinned, and enforces the budget, so that saves never take the whole KV cache.

    A burst pins thousands of blocks in a step, and nearly each block has only one job. So the pinned blocks are a set,
    and only blocks with several jobs have a counter.
    """

    def __init__(self, max_blocks: int) -> None:
        self._max_blocks = max_blocks
        self._by_job: dict[int, tuple[int, ...]] = {}
        self._pinned: set[int] = set()
        self._more: dict[int, int] = {}  # block id -> references beyond the first
        self._peak = 0

    def fits(self, chosen: int, block_id: int) -> bool:
        """`WithinBudget`: whether `block_id` may be pinned on top of `chosen` blocks that are about to be pinned."""
        return block_id in self._pinned or len(self._pinned) + chosen < self._max_blocks

    def all_fit(self, blocks: int) -> bool:
        """`WithinBudget` for so many blocks, whichever they are."""
        return len(self._pinned) + blocks <= self._max_blocks

    @property
    def left(self) -> int:
        """How many more blocks may be pinned."""
        return self._max_blocks - len(self._pinned)

    @property
    def is_full(self) -> bool:
        """Whether no block may be pinned that is not pinned already."""
        return len(self._pinned) >= self._max_blocks

    @property
    def max_blocks(self) -> int:
        """The budget."""
        return self._max_blocks

    @property
    def jobs(self) -> int:
        """Jobs that hold pins."""
        return len(self._by_job)

    def pin(self, job_id: int, block_ids: tuple[int, ...]) -> None:
        """`Pins` of a store job: note one reference per block.

        Raises:
            ProtocolError: the job already holds pins, names a block twice, or would exceed the budget.
        """
        if job_id in self._by_job:
            raise ProtocolError("job pins twice", job_id=job_id, action="EmitStore")
        blocks = set(block_ids)
        if len(blocks) != len(block_ids):
            raise ProtocolError("job pins one block twice", job_id=job_id, action="EmitStore")
        again = blocks & self._pinned
        new = len(blocks) - len(again)
        if not self.all_fit(new):
            raise ProtocolError(
                f"{new} more pinned blocks exceed the budget: {len(self._pinned)} of {self._max_blocks} in use",
                job_id=job_id,
                action="EmitStore",
            )
        self._by_job[job_id] = block_ids
        for b in again:
            self._more[b] = self._more.get(b, 0) + 1
        self._pinned |= blocks
        self._peak = max(self._peak, len(self._pinned))

    def unpin(self, job_id: int) -> tuple[int, ...]:
        """End the job's `Pins`, and return its blocks. The last block comes first, as when vLLM frees a request.

        Raises:
            ProtocolError: the job holds no pins.
        """
        if job_id not in self._by_job:
            raise ProtocolError("job holds no pins", job_id=job_id, action="ApplyReport")
        blocks = self._by_job.pop(job_id)
        self._pinned.difference_update(blocks)
        still = self._more.keys() & blocks if self._more else ()
        for b in still:
            self._pinned.add(b)
            left = self._more.pop(b) - 1
            if left:
                self._more[b] = left
        return blocks[::-1]

    def held(self, job_id: int) -> tuple[int, ...]:
        """Blocks that the job pins; none if it holds no pins."""
        return self._by_job.get(job_id, ())

    def blocks(self) -> Iterator[tuple[int, int]]:
        """(block id, our references) for every pinned block."""
        return ((b, 1 + self._more.get(b, 0)) for b in self._pinned)

    def snapshot(self) -> PinSnapshot:
        """Figures for gauges and tests."""
        return PinSnapshot(
            blocks=len(self._pinned), blocks_max=self._peak, max_blocks=self._max_blocks, jobs=len(self._by_job)
        )

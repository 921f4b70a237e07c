"""Follows the front of vLLM's free queue, whose blocks vLLM evicts next, and lends blocks out without changing their order.

A pin takes a block out of that queue, and `free_blocks` would append it as if a request had just used it (contract G44).
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.request import Request


class FreeQueue:
    """Write-back's view of vLLM's free queue: it shows which blocks vLLM evicts next, and keeps their places during a save.

    A block is *lent* while a write-back job pins it. `on_allocation` is called with the blocks that get a new owner. No
    method needs more time with a longer queue.
    """

    pool: "BlockPool"
    """`Engine` sets this when vLLM binds its pool."""

    def __init__(self, on_allocation: Callable[[Sequence[int]], None]) -> None:
        self._on_allocation = on_allocation
        self.front: dict[int, Any] = {}
        """The blocks that `advance` has passed, by id and in the order of eviction. Lent blocks keep their places."""
        self._is_lending = False

    # -- vLLM's block pool -------------------------------------------------

    def allocated(self, block_ids: Sequence[int]) -> None:
        for block_id in block_ids:
            self.front.pop(block_id, None)
        self._on_allocation(block_ids)

    def touched(self, blocks: Sequence[Any]) -> None:
        """A request has hit these blocks, so they will return to the queue's far end."""
        if not self._is_lending:
            for block in blocks:
                self.front.pop(block.block_id, None)

    def hashed(self, request: "Request", block_ids: Sequence[int], end: int) -> None:
        """Nothing to do: only blocks in use get hashes."""

    def moved(self, source: int, target: int) -> None:
        """Nothing to do: a hash moves only between blocks in use."""

    # -- the scheduler side ------------------------------------------------

    def advance(self, count: int) -> list[int]:
        """Add up to so many blocks to the `front`, and return their ids."""
        if count <= 0:
            return []
        last = next((block for block in reversed(self.front.values()) if not block.ref_cnt), None)
        if last is None and self.front:  # all are lent, and will return after the blocks without a hash
            last = self._before_cached()
        after = self.pool.free_block_queue.iter_blocks_after(last)
        new = {block.block_id: block for block in islice(after, count)}
        self.front.update(new)
        return list(new)

    @contextmanager
    def lending(self) -> Iterator[None]:
        """Blocks that are pinned in this context keep their places."""
        self._is_lending = True
        try:
            yield
        finally:
            self._is_lending = False

    def put_back(self, block_ids: Sequence[int]) -> None:
        """These lent blocks were just freed. Move those that nobody has hit meanwhile to their old places."""
        returning = self.front.keys() & block_ids
        neighbors: list[Any] = []
        for block in reversed(self.front.values()):
            if block.block_id in returning:
                returning.remove(block.block_id)
                self.pool.free_block_queue.remove(block)
                neighbors.append(block)
            elif not block.ref_cnt:
                self._insert_after(block, neighbors)
                neighbors = []
                if not returning:
                    return
        self._insert_after(self._before_cached(), neighbors)

    def _before_cached(self) -> Any:
        """The last entry before the cached blocks. vLLM puts blocks without a hash first, because their reuse costs no hit."""
        queue = self.pool.free_block_queue
        last = queue.fake_free_list_head
        for block in queue.iter_blocks_after(None):
            if block.block_hash is not None or block.block_id in self.front:
                break
            last = block
        return last

    def _insert_after(self, before: Any, newest_first: Sequence[Any]) -> None:
        """Link these blocks into the middle of the queue. vLLM's own methods can add blocks only at its two ends."""
        for block in newest_first:
            after = before.next_free_block
            block.prev_free_block, block.next_free_block = before, after
            before.next_free_block = after.prev_free_block = block
        self.pool.free_block_queue.num_free_blocks += len(newest_first)

"""Watches vLLM's block pool, and acts as the other work that makes a real engine short of blocks.

With write-back, other work may bring the cached blocks close to their eviction just before a turn, so that write-backs run
beside that turn's troubles and calls. It may then overwrite up to 64 free blocks in each step. All rules about wrong KV,
faults and held blocks apply, and vLLM's free queue must stay intact. The store may lack the blocks of a cancelled
write-back.

Before a story empties the caches, other work evicts all blocks slowly. From then on, the earlier requests must hit as with
write-through. A request is excused if its engine had an incident or a trainer's call in between, or if other work has
overwritten blocks during a turn. Kept prefixes and streaming input must be stored at once. No story loses a popular prompt,
because write-back does not recheck local hits.
"""

import contextlib
from collections.abc import Iterator

from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request, RequestStatus

from tests.simulated.published.engine import Engine
from tests.support import free_queue

NEAR_EVICTION = 24
"""So many blocks before the eviction, a block is well within write-back's least margin."""


class Pool:
    def __init__(self, engine: Engine) -> None:
        self.released: dict[int, KVCacheBlock] = {}
        """The blocks that were in use since the last `overwrite_free_blocks`."""
        self.cached: set[bytes] = set()
        """Each hash, with its group, that a block had when a holder released it."""
        self.starved: set[Request] = set()
        """These requests find no room until vLLM has preempted them."""
        self.preemptions = 0
        self.taken_back = 0
        """How often vLLM has preempted a request to which it had given blocks for the same step."""
        self._allocated: set[str] = set()
        self._engine = engine
        manager = engine.scheduler.kv_cache_manager
        self._pool = manager.block_pool
        self._free, self._allocate = self._pool.free_blocks, manager.allocate_slots
        self._pool.free_blocks, manager.allocate_slots = self._note_and_free, self._allocate_unless_starved

    @property
    def held_blocks(self) -> int:
        return self._pool.num_gpu_blocks - self._pool.get_num_free_blocks() - 1  # the null block is never free

    @property
    def is_intact(self) -> bool:
        return free_queue.is_intact(self._pool)

    def note(self, output: SchedulerOutput) -> None:
        self.preemptions += len(output.preempted_req_ids)
        self.taken_back += len(self._allocated - output.num_scheduled_tokens.keys())
        self._allocated.clear()

    @contextlib.contextmanager
    def filled(self, room_tokens: int) -> Iterator[None]:
        """Other work holds all free blocks, but for so many tokens."""
        room = sum(room_tokens // size for size in self._engine.model.block_tokens.values())
        blocks = self._pool.get_new_blocks(max(0, self._pool.get_num_free_blocks() - room))
        yield
        self._free(blocks)

    def evict(self, block_ids: list[int]) -> None:
        self._pool.evict_blocks(set(block_ids))

    def overwrite_free_blocks(self) -> None:
        """vLLM will hand these blocks out first, so the cache needs little memory."""
        free = {number: block for number, block in self.released.items() if block.ref_cnt == 0}
        self.released.clear()
        if not free:
            return
        self._pool.touch(list(free.values()))
        self.evict(list(free))
        for rank in self._engine.ranks:
            rank.cache.spoil(list(free))
        self._free(free.values())

    def churn(self, count: int) -> None:
        """Other work overwrites the next free blocks, and leaves them at the far end of the free queue."""
        if blocks := self._pool.get_new_blocks(min(count, self._pool.get_num_free_blocks())):
            used = [block.block_id for block in blocks if self.released.pop(block.block_id, None)]
            for rank in self._engine.ranks if used else ():
                rank.cache.spoil(used)
            self._pool.unpin_blocks(blocks, lambda _: None)

    def bring_near_eviction(self) -> bool:
        """Evicts nothing. Returns whether any free block is cached."""
        free = self._pool.get_num_free_blocks()
        uncached = self._pool.get_num_uncached_free_blocks(free)
        if NEAR_EVICTION < uncached < free:
            self.churn(uncached - NEAR_EVICTION)
        return uncached < free

    def _note_and_free(self, blocks, *arguments, **options):
        blocks = list(blocks)
        for block in blocks:
            if not block.is_null:
                self.released[block.block_id] = block
                self.cached.add(block.block_hash)
        self._free(blocks, *arguments, **options)

    def _allocate_unless_starved(self, request, *arguments, **options):
        if request in self.starved and request.status is RequestStatus.RUNNING and not request.num_preemptions:
            return None
        blocks = self._allocate(request, *arguments, **options)
        if blocks is not None and request.status is RequestStatus.RUNNING:
            self._allocated.add(request.request_id)
        return blocks

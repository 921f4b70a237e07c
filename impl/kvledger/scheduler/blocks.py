"""The scheduler side's access to vLLM's block pool and block tables.

kvledger reads vLLM's own tables and keeps no copy, because a copy could get out of step. vLLM's
`kv_connector_block_state` copies a whole table, so it is used only for Mamba state.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from kvledger.cache.groups import GroupPlan
from kvledger.cache.mapped import Mapped
from kvledger.errors import ProtocolError
from kvledger.protocol import NO_BLOCK, Job, Released
from kvledger.vllm_glue.engine import Engine

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.request import Request


class Blocks:
    """Pins, frees and evicts KV blocks through the public methods of vLLM's block pool, and reads the requests' block tables.

    It also watches that pinned blocks keep their content (`changed`). vLLM hands over the pool and the tables only
    after it has built the connector, so no constructor may use them.
    """

    has_work = False  # it acts only when another part calls it

    def __init__(self, plan: GroupPlan, engine: Engine) -> None:
        self._engine = engine
        self._plan = plan
        self.has_prefix_cache = engine.facts.has_prefix_cache
        """Without a prefix cache, blocks get no hashes."""
        self._allocations = Counter[int]()
        """How often vLLM has allocated each block. Only an engine without hashes counts this."""
        self._hashes: dict[int, tuple[Sequence[Any], list[object]]] = {}  # job -> its blocks and their hashes
        self.bind = engine.bind_pool
        self.lists_of = engine.blocks_of

    @property
    def pool(self) -> "BlockPool":
        if self._engine.pool is None:
            raise ProtocolError("vLLM has not bound its block pool (bind_gpu_block_pool)", action="EmitStore")
        return self._engine.pool

    def tables(self, request_id: str) -> Sequence[Sequence[int]]:
        """The block tables of a request id, one per cache group."""
        return [Mapped(attrgetter("block_id"), blocks) for blocks in self.lists_of(request_id)]

    def table(self, request_id: str) -> Sequence[int]:
        """The request's blocks as they are now, over all groups that are stored."""
        return self._plan.table(self.tables(request_id))

    def computed(self, request: "Request") -> Sequence[int]:
        """The whole blocks that vLLM counts as computed or loaded."""
        return self.table(request.request_id)[: self._plan.count(request.num_computed_tokens)]

    def of_request(self, request_id: str) -> set[int]:
        """The blocks of `table` in no order, and also the blocks that are only partly filled."""
        tables = self.tables(request_id)
        block_ids: set[int] = set()
        for group in self._plan.groups:
            block_ids.update(tables[group.index][:])
        block_ids.discard(NO_BLOCK)
        return block_ids

    def lacks_last_window(self, request: "Request") -> bool:
        """Whether the request's last token attends to a position without a block.

        After a load of all tokens, vLLM computes the last one again. But it has allocated the windows for the token after it.
        """
        tables, last = self.tables(request.request_id), request.num_tokens - 1
        windows = (group for group in self._plan.groups if group.slides and not group.recurrent)
        return any(tables[group.index][group.first_seen(last)] == NO_BLOCK for group in windows)

    def free_unread(self, request: "Request") -> None:
        """Before a load: give back the blocks that vLLM has allocated for the hit, and that the request will never read."""
        for group in self._plan.groups:
            if group.only_last_window:
                self._engine.free_before_last_window(group.index, request)

    def cached_as(self, block_id: int) -> object | None:
        """The block's hash in vLLM's prefix cache; None if the block is not cached."""
        block_hash: object | None = self.pool.blocks[block_id].block_hash
        return block_hash

    def has_hash(self, block_id: int) -> bool:
        return self.cached_as(block_id) is not None

    def with_hash(self, block_ids: Iterable[int]) -> list[int]:
        by_id = self.pool.blocks
        return [block_id for block_id in block_ids if by_id[block_id].block_hash is not None]

    def evict(self, block_ids: set[int]) -> None:
        """Take the hashes of these blocks out of vLLM's prefix cache. Their references stay."""
        self.pool.evict_blocks(block_ids)

    def evict_all(self) -> None:
        self.stop_watching_all()
        self.evict(set(self.with_hash(range(len(self.pool.blocks)))))

    def is_cached_as(self, block_id: int, block_hash: bytes, group: int) -> bool:
        """Whether vLLM's prefix cache has this very block under this hash of a request. vLLM appends the group's number."""
        return self.cached_as(block_id) == block_hash + group.to_bytes(4, "big")

    def find(self, block_hash: bytes, group: int) -> int:
        """The block that vLLM's prefix cache has under this hash, or `NO_BLOCK`."""
        found = self.pool.get_cached_block(block_hash, [group])
        return int(found[0].block_id) if found else NO_BLOCK

    def is_cached(self, block_hash: bytes) -> bool:
        return self.pool.get_cached_block(block_hash, [self._plan.steadiest.index]) is not None

    def is_empty(self) -> bool:
        """Whether a reset has succeeded. vLLM refuses while any block but the null block is in use (contract G12)."""
        return len(self.pool.cached_block_hash_to_block) == 0 and not self.are_in_use()

    def are_in_use(self) -> bool:
        return bool(self.pool.get_num_free_blocks() < self.pool.num_gpu_blocks - 1)

    def pin(self, jobs: Sequence[Job], *, whole: bool = True) -> None:
        """Take the references that the ledger has noted for these jobs, before vLLM can give the blocks away.

        Only `whole` blocks must keep their hashes. A partly filled block gets a new hash when it is full.
        """
        if not jobs:
            return
        touch, by_id = self.pool.touch, self.pool.blocks
        for job in jobs:
            blocks = list(map(by_id.__getitem__, job.block_ids))
            touch(blocks)
            if whole:
                self._hashes[job.job_id] = blocks, self._contents(blocks)

    def allocated(self, block_ids: Sequence[int]) -> None:
        if not self.has_prefix_cache:
            self._allocations.update(block_ids)

    def _contents(self, blocks: Sequence[Any]) -> list[object]:
        """For each block, a value that changes when vLLM gives the block away."""
        if self.has_prefix_cache:
            return list(map(attrgetter("block_hash"), blocks))
        return [self._allocations[block.block_id] for block in blocks]

    def hold(self, block_ids: Collection[int]) -> None:
        """Take references that belong to no job."""
        self.pool.touch([self.pool.blocks[b] for b in block_ids])

    def give_back(self, block_ids: Collection[int]) -> None:
        if block_ids:
            self.pool.free_blocks(list(map(self.pool.blocks.__getitem__, block_ids)))

    def free_again(self, blocks: Sequence[Any]) -> None:
        """Move these free blocks to the end of vLLM's free queue."""
        self.pool.touch(blocks)
        self.pool.free_blocks(blocks)

    def changed(self, job_id: int) -> bool:
        """Whether a block of the job has lost the content that it had when it was pinned. Ask once, before the release."""
        blocks, before = self._hashes.pop(job_id, ((), []))
        now = self._contents(blocks)
        return now != before and any(old not in (None, new) for old, new in zip(before, now, strict=True))

    def stop_watching(self, job_id: int) -> None:
        """The job will read nothing, so its blocks may lose their hashes."""
        self._hashes.pop(job_id, None)

    def stop_watching_all(self) -> None:
        """Confirmed blocks may lose their hashes now, as in vLLM's recovery from a failed step. Their bytes stay."""
        self._hashes.clear()

    def release(self, released: Sequence[Released]) -> None:
        self.give_back(list(chain.from_iterable(one.block_ids for one in released)))

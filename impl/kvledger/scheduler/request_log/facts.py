"""Measures the sizes that `kvledger plan` needs beside the requests. Only objects show padding, replicas and packing."""

import contextlib
from collections import Counter
from collections.abc import Callable, Sequence

from kvledger.cache.groups import Piece
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.master_metrics import Space
from kvledger.scheduler.context import Context
from kvledger.scheduler.conversations.turns import Turn
from kvledger.scheduler.request_log.format import Facts
from kvledger.tiers.interface import Rows, Tier


class EngineFacts:
    """For one thread, which may hang as long as a tier does."""

    def __init__(
        self,
        context: Context,
        client: StoreClient | None,
        read_space: Callable[[], Space | None],
        disks: Sequence[Tier],
    ) -> None:
        self._cache_size = context.plan.num_blocks if context.engine.facts.has_prefix_cache else 0
        self._plan = context.plan
        self._keys = context.keys
        self._client = client
        self._read_space = read_space
        self._disks = disks
        self._writes_back = context.writes_back
        self._block_bytes: dict[int, int] = {}  # by cache group

    def measure(self, turn: Turn, epoch: str) -> Facts | None:
        """None until the store has had a block of each cache group."""
        plan = self._plan
        end = turn.ends[-1] if turn.ends else plan.floor(turn.tokens)
        for group in plan.groups if end else ():
            piece = Piece(group, end if group.slides else plan.floor(end) or end)
            if size := self._stored_bytes(turn.name_of(piece), epoch):
                self._block_bytes[group.index] = size
        return self.known() if len(self._block_bytes) == len(plan.groups) else None

    def _stored_bytes(self, name: bytes, epoch: str) -> int:
        """Of all shards together; 0 if one is missing."""
        shards = range(self._plan.num_shards)
        keys = list({self._keys.object_key(shard=shard, name=name, epoch=epoch) for shard in shards})
        sizes = [0]
        if self._client is not None and set(self._client.probe(keys)) == {1}:  # `locate` logs each miss as an error
            sizes = [location.size for location in self._client.locate(keys)]
        for tier in self._disks:
            with contextlib.suppress(OSError):
                if not all(sizes):
                    sizes = [
                        size if isinstance(size, int) else 0 for size in tier.read_each(keys, Rows.new(len(keys), 0))
                    ]
        return sum(sizes) if all(sizes) else 0

    def known(self) -> Facts:
        """The sizes of a token and of a state are 0 until `measure` has succeeded."""
        plan = self._plan
        block_bytes = Counter(self._block_bytes if len(self._block_bytes) == len(plan.groups) else {})
        full = [group for group in plan.groups if not group.slides]
        # A prompt of this length has whole windows, and half of a chunk.
        length = plan.floor(plan.looks_back * 3 // 2) + plan.order.tokens
        state_blocks = Counter(piece.group.index for piece in plan.end_pieces(length))
        space = self._read_space()
        capacities = {} if space is None else dict(space.capacity)
        for tier in self._disks:
            with contextlib.suppress(OSError):
                if usage := tier.figures():
                    capacities[tier.name] = usage.limit_bytes
        return Facts(
            token_bytes=sum(block_bytes[group.index] / group.block_size for group in full),
            state_bytes=sum(block_bytes[group] * count for group, count in state_blocks.items()),
            cache_size=self._cache_size,
            cache_per_token=sum(1 / group.block_size for group in full),
            cache_per_state=state_blocks.total(),
            memory_bytes=capacities.get("memory", 0),
            disk_bytes=capacities.get("disk", 0),
            compressed=plan.packs,
            writes_back=self._writes_back,
        )

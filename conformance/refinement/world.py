"""What surrounds kvledger's protocol in a tour: vLLM's block pool and requests, the store, the bounds of a model."""

import functools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from vllm import SamplingParams
from vllm.v1.request import Request

from conformance.tla import cfg
from kvledger.cache.groups import Group, GroupPlan
from kvledger.keys import KeySpace
from kvledger.protocol import Job, Kind
from kvledger.scheduler.lookup.questions import Lookup, MakeLookup
from kvledger.settings.config import Settings

BLOCK_SIZE = 2
"""Tokens per block: a step may also end inside one."""
NEVER_S = 1e12
STALL_S = 10_000.0
"""kvledger's `stall_timeout_s`: more than passes in any trace, unless the model says so."""
NO_STORE = 0
"""Among the bad blocks of a report in the model: the store was away."""
Named = tuple[int, bytes, str]
"""Rank shard, block hash, key epoch."""
HASHED = b"in the prefix cache"
KEYS = KeySpace(namespace="model")
_ONE_TOKEN = SamplingParams(max_tokens=1)

State = dict[str, Any]


class Divergence(AssertionError):
    """kvledger did something else than the model."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The constants of a model that kvledger is configured with."""

    max_pinned: int
    max_attempts: int
    max_job: int
    depth: int
    staged: bool
    slides: bool
    defers_frees: bool = False
    whole_prompts: bool = False
    """Whether the budget has no room for a request until its last block is computed."""

    @classmethod
    def read(cls, cfg_text: str) -> "Bounds":
        """From a TLC configuration."""
        found = {name: value.partition(" ")[2] for name, value in cfg.parse(cfg_text).constants.items()}
        return cls(
            max_pinned=int(found["MaxPinned"]),
            max_attempts=int(found["MaxAttempts"]),
            max_job=int(found["MaxJob"]),
            depth=int(found["Depth"]),
            staged="Staged" in found,
            slides="Sliding" in found,
            defers_frees=found["DeferFree"] == "TRUE",
            whole_prompts=found.get("MayEmit") == "AtPromptEnd",
        )

    def copies(self, job: Job) -> bool:
        """Whether the job's blocks are copied into slots first."""
        return self.staged and job.kind is Kind.STORE

    def settings(self) -> Settings:
        """kvledger's settings for this model. A clock moves only where the model says so."""
        return Settings(
            max_pinned_blocks=self.max_pinned,
            max_store_attempts=self.max_attempts + 1,
            stall_timeout_s=STALL_S,
            retry_backoff_s=0.0,
            breaker_open_s=0.0,
            hit_wait_s=0.0,
            shared_load_wait_s=0.0,  # the model admits at any time; that an admission may wait is MayIdle's
        )


@dataclass(slots=True)
class Block:
    """A block of the pool."""

    block_id: int
    ref_cnt: int = 0
    block_hash: bytes | None = None
    is_promised: bool = False
    """Whether core has hashed the block since its allocation, even if kvledger has evicted the hash."""


class Pool:
    """References, as vLLM's block pool counts them, and strict: what is freed once too often is a divergence."""

    # kvledger wraps these two methods, but the model has only whole blocks.
    cache_partial_block = None
    move_block_hashes = None

    def __init__(self, size: int) -> None:
        self.blocks = [Block(i) for i in range(size + 1)]  # block 0 is vLLM's null block
        self.num_gpu_blocks = size + 1
        self.enable_kv_cache_events = False
        self.cached_block_hash_to_block: dict[bytes, Block] = {}

    def get_num_free_blocks(self) -> int:
        """Blocks that nobody holds."""
        return sum(block.ref_cnt == 0 for block in self.blocks[1:])

    def get_cached_block(self, *_name: object) -> None:
        """kvledger asks this only to guess where a lookup should begin."""

    def get_new_blocks(self, block_ids: Sequence[int]) -> list[Block]:
        """The model has chosen these blocks. The adapter counts their references with the block tables."""
        self.evict_blocks(block_ids)
        for block_id in block_ids:
            self.blocks[block_id].is_promised = False
        return [self.blocks[block_id] for block_id in block_ids]

    def cache_full_blocks(self, _request: Request, blocks: Sequence[Block], first: int, end: int, _size: int) -> None:
        for block in blocks[first:end]:
            block.block_hash = HASHED
            block.is_promised = True

    def evict_blocks(self, block_ids: Iterable[int]) -> None:
        for block_id in block_ids:
            self.blocks[block_id].block_hash = None

    def touch(self, blocks: Iterable[Block]) -> None:
        """One more reference each."""
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks: Iterable[Block]) -> None:
        """One reference less each.

        Raises:
            Divergence: a block that nobody holds.
        """
        for block in blocks:
            if block.ref_cnt == 0:
                raise Divergence(f"block {block.block_id} is freed although nobody holds it")
            block.ref_cnt -= 1


def new_request(request_id: str, block_hashes: list[bytes]) -> Request:
    """vLLM's own request, with a prompt of full blocks that have these hashes."""
    request = Request(request_id, [0] * (len(block_hashes) * BLOCK_SIZE), _ONE_TOKEN, None)
    request.block_hashes = block_hashes
    return request


@dataclass(slots=True)
class StepOutput:
    """The fields of vLLM's `SchedulerOutput` that kvledger reads."""

    preempted_req_ids: set[str] = field(default_factory=set)
    num_scheduled_tokens: dict[str, int] = field(default_factory=dict)
    has_sync_kv_loads: bool = False
    scheduled_new_reqs: tuple[()] = ()
    kv_cache_block_copies: tuple[()] = ()
    new_block_ids_to_zero: tuple[()] = ()

    @property
    def total_num_scheduled_tokens(self) -> int:
        return sum(self.num_scheduled_tokens.values())


class Objects:
    """The store: what lies under kvledger's own keys. Answers its lookups at once."""

    client = None
    has_work = False

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._content: dict[str, tuple[Named, Any]] = {}

    def get(self, rank: int, name: bytes, epoch: str) -> Any:
        """What lies there, or None."""
        found = self._content.get(_key(rank, name, epoch))
        return None if found is None else found[1]

    def put(self, rank: int, name: bytes, epoch: str, content: Any) -> None:
        """Never replaces."""
        self._content.setdefault(_key(rank, name, epoch), ((rank, name, epoch), content))

    def remove(self, rank: int, name: bytes, epoch: str) -> None:
        """Evicted."""
        self._content.pop(_key(rank, name, epoch), None)

    def wipe(self) -> None:
        """All gone."""
        self._content.clear()

    def entries(self) -> Iterable[tuple[Named, Any]]:
        """Everything, with the parts of its key."""
        return list(self._content.values())

    def ask(self, hashes: Sequence[bytes], epoch: str, make: MakeLookup = Lookup) -> Lookup:
        """`LookupService.ask`."""
        lookup = make(hashes, epoch, 0.0)
        while not lookup.done:
            (name,) = lookup.next(1) or [b""]
            there = all(self.get(k, name, epoch) is not None for k in range(self._ranks))
            lookup.done = not name or lookup.on_answer([name], [int(there)])
        return lookup

    def result(self, lookup: Lookup, _wait_s: float) -> int | None:
        """`LookupService.result`."""
        return lookup.found

    def snapshot(self) -> dict[str, Any]:
        """`LookupService.snapshot`. These lookups count nothing."""
        return {}

    def forget(self) -> None:
        """`LookupService.forget`. These lookups share no answers."""


@functools.lru_cache(maxsize=4096)
def _key(rank: int, name: bytes, epoch: str) -> str:
    return KEYS.object_key(shard=rank, name=name, epoch=epoch)


def plan(*, blocks: int, ranks: int, slides: bool) -> GroupPlan:
    """One group, of layers that look at everything, or only at the last block."""
    window = BLOCK_SIZE if slides else None
    return GroupPlan(
        groups=(Group(index=0, block_size=BLOCK_SIZE, layer_names=("layer",), window=window),),
        hash_block_size=BLOCK_SIZE,
        num_blocks=blocks + 1,
        num_ranks=ranks,
        max_blocks_per_request=blocks,
    )

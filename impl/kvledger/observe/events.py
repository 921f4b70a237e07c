"""KV events: which blocks the store holds, told to routers along with those of the local prefix cache (`--kv-events-config`).

The scheduler side makes them, when every rank has reported a job: a block that was saved, or loaded, is in the store.
A subscriber that believes exactly what it is told knows what this engine believes: a block is told as stored once, and
as removed once if a lookup or a load does not find it any more. The store itself tells nobody what it evicts.

When vLLM empties its cache, it publishes `AllBlocksCleared`. Some routers then forget the store's blocks too, and others keep
them. So every block is also told as removed. What is still stored is told again when it is loaded.

With `max_age_s`, a block is told as removed when its period ends, because new requests then ask for other keys.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace
from vllm.distributed.kv_events import MEDIUM_CPU, BlockRemoved, BlockStored
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

from kvledger.cache.groups import Group, GroupPlan
from kvledger.expiry.periods import end_of_period
from kvledger.labels import label_of
from kvledger.protocol import Job, Settled
from kvledger.vllm_glue.compat import event_fields

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.request import Request

MOST_TOLD = 1 << 20
"""Blocks that are remembered as told; beyond it the oldest are told as removed, so that no subscriber keeps them for ever."""
WHERE = {"medium": MEDIUM_CPU, "locality": "REMOTE", "ownership": "mooncake"}
"""Memory of the store's owners, which every engine of the namespace can load from."""
_LOCAL = {"medium": MEDIUM_CPU, "locality": "LOCAL"}
"""The engine's own host memory. Dynamo drops an event that is `REMOTE`, and also an event with the ownership `mooncake`."""


class Told:
    """Blocks of one group that were told as stored together, with the hashes that vLLM's events have for them."""

    def __init__(self, group: int, names: Sequence[bytes], hashes: Sequence[Any], at: float) -> None:
        self.group = group
        self.at = at
        self.ends_at = end_of_period(label_of(names[0]))
        self._names = names
        self._hashes = hashes

    @cached_property
    def hash_of(self) -> dict[bytes, Any]:
        """Hashes by name: made when the first of the blocks is gone, for most never are."""
        return dict(zip(self._names, self._hashes, strict=True))


class Described(NamedTuple):
    """Consecutive blocks of one group, and the event that says that they are stored."""

    names: Sequence[bytes]
    event: BlockStored

    def part(self, first: int, stop: int) -> "Described":
        event = self.event
        by_block = {name: getattr(event, name, None) for name in ("block_hashes", "extra_keys", "lookahead_token_ids")}
        part = replace(
            event,
            parent_block_hash=event.block_hashes[first - 1] if first else event.parent_block_hash,
            token_ids=event.token_ids[first * event.block_size : stop * event.block_size],
            **{name: values[first:stop] for name, values in by_block.items() if values is not None},
        )
        return Described(self.names[first:stop], part)


def _parts_among(run: Described, wanted: set[bytes]) -> list[Described]:
    if wanted.issuperset(run.names):
        return [run]
    parts, first = [], 0
    for is_wanted, names in groupby(run.names, wanted.__contains__):
        stop = first + len(list(names))
        if is_wanted:
            parts.append(run.part(first, stop))
        first = stop
    return parts


def _last_64_bits(hashes: Sequence[Any]) -> list[Any]:
    number = int.from_bytes  # big-endian by default
    return [number(h[-8:]) for h in hashes]


def naming() -> Callable[[Sequence[Any]], list[Any]]:
    """What `maybe_convert_block_hash` makes of hashes now, without its look at vLLM's settings for each."""
    sample = bytes(range(32))
    for known in (_last_64_bits, list):
        if known([sample]) == [maybe_convert_block_hash(sample)]:
            return known
    return lambda hashes: [*map(maybe_convert_block_hash, hashes)]


class StoreEvents:
    """Events of one engine, in order. `local` is the setting `local_kv_events`."""

    def __init__(self, manager: "KVCacheManager", plan: GroupPlan, *, local: bool = False) -> None:
        self._labels = _LOCAL if local else WHERE
        self._pool = manager.block_pool
        self._plan = plan
        self._specs: Sequence[tuple[str, int | None]] = manager.kv_cache_event_metadata
        self._named = naming()
        self._open: dict[int, tuple[Request, Sequence[int]]] = {}
        self._described: dict[int, Sequence[Described]] = {}
        self._told: dict[bytes, Told] = {}  # oldest first
        self._events: list[BlockStored | BlockRemoved] = []
        self._next_end = math.inf
        """When the first period of a told block ends."""

    def begin(self, job: Job, request: "Request", indices: Sequence[int]) -> None:
        """A job is told to the ranks. `indices` says which of the request's blocks it has at each position, ascending."""
        self._open[job.job_id] = request, indices

    def begin_described(self, job: Job, described: Sequence[Described]) -> None:
        """Like `begin`, for a job with some of these blocks."""
        self._described[job.job_id] = described

    def _runs(self, indices: Sequence[int]) -> Iterable[tuple[Group, int, Sequence[int]]]:
        """Runs of blocks that follow each other in one group: that, the first block's index in it, and their positions."""
        groups = self._plan.groups
        if len(groups) == 1 and indices[-1] - indices[0] == len(indices) - 1:  # the usual job
            return [(groups[0], indices[0], range(len(indices)))]
        last: dict[int, tuple[int, list[int]]] = {}  # by group: the last block, and the positions of its run
        found: list[tuple[Group, int, Sequence[int]]] = []
        for position, (group, i) in enumerate(map(self._plan.place, indices)):
            before, positions = last.get(group.index, (-2, []))
            if i != before + 1:
                positions = []
                found.append((group, i, positions))
            positions.append(position)
            last[group.index] = i, positions
        return sorted(found, key=lambda run: run[0].index)

    def end(self, settled: Settled, epoch: str, now: float) -> None:
        """Every rank has reported the job: what none of them misses is in the store, if its keys are still looked up."""
        job, bad = settled.job, settled.bad
        request, indices = self._open.pop(job.job_id, (None, ()))
        described = self._described.pop(job.job_id, ())
        new = set(job.hashes).difference(self._told, [job.hashes[position] for position in bad])
        if not new or job.epoch != epoch:
            return
        self._tell_ended()  # first, because a later period's block has the same hash in the events
        if end_of_period(label_of(job.hashes[0])) <= time.time():
            return
        if request is not None and indices:
            described = self.describe(request, indices, job.hashes)
        for run in described:
            for names, event in _parts_among(run, new):
                told = Told(event.group_idx, names, event.block_hashes, now)
                self._told.update(dict.fromkeys(names, told))
                self._next_end = min(self._next_end, told.ends_at)
                self._events.append(event)
                new.difference_update(names)
        self.gone(list(islice(self._told, max(0, len(self._told) - MOST_TOLD))), now)

    def describe(self, request: "Request", indices: Sequence[int], names: Sequence[bytes]) -> list[Described]:
        """The events for the request's blocks at these indices."""
        described = []
        for group, first, positions in self._runs(indices):
            of_run = names if len(positions) == len(names) else [names[position] for position in positions]
            if event := self._event(request, group, first, len(of_run)):
                described.append(Described(of_run, event))
        return described

    def _event(self, request: "Request", group: Group, first: int, count: int) -> BlockStored | None:
        size, per_block = group.block_size, group.block_size // self._plan.hash_block_size
        end, made = first + count, request.block_hashes
        hashes = self._named(made[(first + 1) * per_block - 1 : end * per_block : per_block])
        if len(hashes) < count:  # a streaming session has dropped these tokens: nobody can say what they were
            return None
        lora = request.lora_request
        kind, window = self._specs[group.index]
        return BlockStored(
            block_hashes=hashes,
            parent_block_hash=self._named([made[first * per_block - 1]])[0] if first else None,
            token_ids=request.all_token_ids[first * size : end * size],
            block_size=size,
            group_idx=group.index,
            lora_id=lora.adapter_id if lora else None,
            lora_name=lora.name if lora else None,
            kv_cache_spec_kind=kind,
            kv_cache_spec_sliding_window=window,
            **event_fields(self._pool, request, range(first * size, end * size, size)),
            **self._labels,
        )

    def gone(self, names: Iterable[bytes], asked_at: float) -> None:
        """The store did not have these when it was asked; one that was stored since then is there."""
        gone: defaultdict[int, list[Any]] = defaultdict(list)
        for name in names:
            told = self._told.get(name)
            if told is not None and told.at <= asked_at:
                del self._told[name]
                gone[told.group].append(told.hash_of[name])
        for group, hashes in gone.items():
            self._events.append(BlockRemoved(block_hashes=hashes, group_idx=group, **self._labels))

    def _tell_ended(self) -> None:
        if self._next_end <= (now := time.time()):
            self.gone([name for name, told in self._told.items() if told.ends_at <= now], math.inf)
            self._next_end = min((told.ends_at for told in self._told.values()), default=math.inf)

    def reset(self, now: float) -> None:
        """`Reset`: nothing stored before is looked up any more."""
        self.gone(list(self._told), now)

    def take(self) -> list[BlockStored | BlockRemoved]:
        """What happened since the last time (vLLM hook `take_events`, after that of its local prefix cache)."""
        self._tell_ended()
        events, self._events = self._events, []
        return events

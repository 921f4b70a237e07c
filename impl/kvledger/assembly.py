"""From vLLM's configuration to the two sides: what is decided once, at start.

`Parts` is the one seam: what kvledger takes from the outside world. Tests, demo and the conformance suite give others.
"""

import inspect
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol

import torch
from vllm.device_allocator.alloc_conf import expandable_segments_enabled_from_env

from kvledger.cache.groups import GroupPlan
from kvledger.config import Settings
from kvledger.errors import ConfigError
from kvledger.keys import COMPRESSED, KeySpace
from kvledger.local_store.embedded import EmbeddedStore, connect_to_host
from kvledger.local_store.rejoin import RejoiningClient
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.lookup.service import LookupService
from kvledger.mooncake.addresses import master_answers
from kvledger.mooncake.client import MooncakeClient, StoreClient
from kvledger.mooncake.devices import without_transfers
from kvledger.mooncake.foreign import completed
from kvledger.mooncake.master_metrics import http_address
from kvledger.mooncake.old_store import OldStore
from kvledger.mooncake.placement import UNPLACED, Placement
from kvledger.mooncake.selftest import self_test
from kvledger.mooncake.two_stores import TwoStoreLookups, TwoStores
from kvledger.observe.meter import Meter
from kvledger.observe.store_size import say_store_size
from kvledger.observe.trace import TraceRecorder
from kvledger.protocol import Breaker, Ledger, PinTable
from kvledger.scheduler.side import SchedulerSide
from kvledger.vllm_glue.shutdown import shutdown_budget_s
from kvledger.worker.fence import Fence, record_fence
from kvledger.worker.rank_side import RankSide
from kvledger.worker.threads import load_lanes

if TYPE_CHECKING:
    from vllm.config import KVTransferConfig, VllmConfig

__all__ = ["ConnectStore", "Parts"]

logger = logging.getLogger(__name__)

OLD_STORE_SHARE = 0.1
"""The part of `lookup_timeout_s` that a lookup waits for an answer of the old store."""


class ConnectStore(Protocol):
    """Joins the store that `settings` name. `name` is "lookup" or "rank" and its number."""

    def __call__(self, settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
        """See `MooncakeClient.connect`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """What kvledger is made of besides its own code."""

    clock: Callable[[], float] | None = None
    """Seconds, monotonic: every bound and backoff of the two sides is measured by it. None: real time, and on ranks
    only the time that the process was running."""
    connect_store: ConnectStore = MooncakeClient.connect
    record_fence: Callable[[torch.device], Fence] = record_fence
    scheduler_side: type[SchedulerSide] = SchedulerSide
    self_tests: bool = True
    """Whether ranks test the store at start. A harness that builds thousands of engines turns this off."""
    local_store: EmbeddedStore | None = None
    """The lease, if the engine uses the local store."""


def join_store(parts: Parts, settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
    """A new client. `parts.connect_store` may be a program's own, which does not know the newer methods."""
    return completed(parts.connect_store(settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name))


def on_embedded(parts: Parts, lease: EmbeddedStore, own: Settings) -> Parts:
    """The same parts; store clients go to the next local store when the one that `lease` is for has ended.

    `own` are the settings as they were before there was a store.
    """

    def connect(settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
        def join(address: str) -> StoreClient:
            there = settings.attached_to(address)
            return join_store(parts, there, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)

        return RejoiningClient(lease, own, join, name)

    return replace(parts, connect_store=connect, local_store=lease)


def join_old_store(parts: Parts, settings: Settings, *, buffer_bytes: int, wait_s: float, name: str) -> OldStore:
    """The old store of an upgrade. It gets no memory, and it may be absent."""
    address, there = str(settings.old_master_address), settings.of_old_store()
    old = OldStore(
        address=address,
        connect=lambda: join_store(parts, there, segment_bytes=0, buffer_bytes=buffer_bytes, name=f"{name} old"),
        answers=lambda: master_answers(address, settings.lookup_timeout_s),
        wait_s=wait_s,
        name=name,
    )
    old.watch(settings.breaker_open_s, first_wait_s=settings.lookup_timeout_s)
    return old


def pin_budget(settings: Settings, plan: GroupPlan) -> int:
    """Most blocks that may be pinned at once: a fraction of the pool.

    Staged, a pin lasts for a copy, whatever the store does: as many blocks as a request of full length has are always
    allowed, so that a pool that just fits it stores all of it. Direct, a pin lasts as long as the store may hang: such a
    request (and the null block) always fits beside the pins; at least 1 in a pool that is too small for both.
    """
    if settings.max_pinned_blocks is not None:
        return min(settings.max_pinned_blocks, plan.num_blocks)
    share, longest = int(plan.num_blocks * settings.max_pinned_fraction), plan.max_blocks_per_request
    if not settings.is_direct:
        return min(max(share, longest), plan.num_blocks - 1)
    return max(1, min(share, plan.num_blocks - 1 - longest))


def make_ledger(settings: Settings, plan: GroupPlan, *, pins: PinTable | None = None) -> Ledger:
    """The scheduler side's ledger, with the pin table that the settings ask for unless there is one."""
    return Ledger(
        num_ranks=plan.num_ranks,
        pins=PinTable(pin_budget(settings, plan)) if pins is None else pins,
        max_store_attempts=settings.max_store_attempts,
        stall_timeout_s=settings.stall_timeout_s,
        retry_backoff_s=settings.retry_backoff_s,
        outage_pause_s=settings.breaker_open_s,
    )


def may_load(*, consumer: bool, steps_in_flight: int) -> bool:
    """A producer with steps in flight must not load: core does not defer block frees for it (contract G10)."""
    return consumer or steps_in_flight == 1


def moves_nothing(settings: Settings, config: "KVTransferConfig") -> bool:
    """Whether the engine only gives memory to the store: a consumer that neither looks for prefixes nor writes back."""
    return config.kv_role == "kv_consumer" and not settings.enable_lookup and not settings.save_decode_cache


def check_sleep_mode(settings: Settings, vllm_config: "VllmConfig", *, tells: bool) -> None:
    """Sleep mode puts other memory at the addresses of the KV cache. Direct transfers would go on with the memory that was
    registered, and store what lies there, unless vLLM `tells` connectors of it (0.33 on).

    Raises:
        ConfigError: direct transfers with sleep mode, and a vLLM that says nothing.
    """
    if vllm_config.model_config.enable_sleep_mode and settings.is_direct and not tells:
        raise ConfigError(
            field="transfer_mode",
            value=settings.transfer_mode,
            remedy="direct transfers do not survive sleep mode with this vLLM; set transfer_mode to staged, install vLLM "
            "0.33 or later, or start without --enable-sleep-mode",
        )


def check_allocator(protocol: str, device_type: str, *, cumem: bool) -> None:
    """For direct transfers: a network card keeps using the pages that were registered, also after PyTorch has remapped them.

    vLLM refuses this only for PYTORCH_CUDA_ALLOC_CONF. Its `cumem` allocator does not use expandable segments.

    Raises:
        ConfigError: the KV cache may lie in expandable segments.
    """
    if protocol != "tcp" and device_type != "cpu" and not cumem and expandable_segments_enabled_from_env():
        raise ConfigError(
            field="transfer_mode",
            value="direct",
            remedy="PyTorch may remap the registered KV cache; set transfer_mode to staged, remove expandable_segments "
            "from PYTORCH_ALLOC_CONF, or start with --enable-cumem-allocator",
        )


def recompute_failed_loads(config: "KVTransferConfig", core: "KVTransferConfig | None" = None) -> None:
    """A lost key must cost a recomputation, never a request. Core reads the policy after the connector is built.

    `core` is the configuration that core reads, if that is not this connector's `config`: MultiConnector gives each
    child a copy, from which the outer one cannot be reached where core runs.

    Raises:
        ConfigError: `core` lets a failed load end the request.
    """
    if core is not None and core is not config and core.kv_load_failure_policy != "recompute":
        raise ConfigError(
            field="kv_load_failure_policy",
            value=core.kv_load_failure_policy,
            source=f"the configuration of {core.kv_connector}",
            remedy="as a child of another connector kvledger cannot change it, and a lost object would end its request; "
            f'add "kv_load_failure_policy": "recompute" beside "kv_connector": "{core.kv_connector}" in '
            "--kv-transfer-config",
        )
    if config.kv_load_failure_policy != "recompute":
        logger.info("kvledger: kv_load_failure_policy set to 'recompute' (was %r)", config.kv_load_failure_policy)
        config.kv_load_failure_policy = "recompute"


def make_lookups(parts: Parts, settings: Settings, plan: GroupPlan, keys: KeySpace, meter: Meter) -> LookupService:
    """The lookup thread with a store client of its own."""
    client = join_store(parts, without_transfers(settings), segment_bytes=0, buffer_bytes=0, name="lookup")
    if settings.old_master_address:
        wait_s = OLD_STORE_SHARE * settings.lookup_timeout_s
        old = join_old_store(parts, without_transfers(settings), buffer_bytes=0, wait_s=wait_s, name="lookup")
        client = TwoStoreLookups(client, old)
    return LookupService(
        client=client,
        keys=keys,
        shards=plan.num_shards,
        chunk_blocks=settings.lookup_chunk_blocks,
        has_disks=settings.has_disks,
        timeout_s=settings.lookup_timeout_s,
        breaker=Breaker(threshold=settings.breaker_failures, initial_s=settings.breaker_open_s),
        clock=parts.clock or time.monotonic,
        meter=meter,
    )


def make_scheduler_side(
    parts: Parts,
    settings: Settings,
    plan: GroupPlan,
    keys: KeySpace,
    *,
    config: "KVTransferConfig",
    steps_in_flight: int,
) -> SchedulerSide:
    """The scheduler side.

    Raises:
        StoreError: the lookup client cannot join the store.
    """
    recompute_failed_loads(config)
    say_compression(settings, keys)
    local = parts.local_store and parts.local_store.info
    say_store_size(settings, plan, local.segment_bytes if local else None, local.disk_bytes if local else 0)
    if settings.trace_dir is not None:
        plan = replace(plan, tail_unit=0)  # a recording, like the model, knows whole blocks only
    loads = settings.enable_lookup and may_load(consumer=config.is_kv_consumer, steps_in_flight=steps_in_flight)
    if settings.enable_lookup and not loads:
        logger.warning("kvledger: kv_role kv_producer does not load with asynchronous scheduling; use kv_both")
    meter = Meter(parts.clock or time.monotonic)
    writes_back = config.kv_role == "kv_consumer" and settings.save_decode_cache
    # A program's own scheduler side may require arguments that only earlier releases gave.
    earlier: dict[str, Any] = {"from_old_store": None, "steps_in_flight": steps_in_flight}
    named = inspect.signature(parts.scheduler_side).parameters
    return parts.scheduler_side(
        **{name: value for name, value in earlier.items() if name in named},
        settings=settings,
        plan=plan,
        keys=keys,
        ledger=make_ledger(settings, plan),
        lookups=make_lookups(parts, settings, plan, keys, meter) if loads else None,
        may_save=config.kv_role in ("kv_producer", "kv_both") or writes_back,
        decoded_only=writes_back,
        recorder=make_recorder(settings, plan),
        clock=parts.clock or time.monotonic,
        meter=meter,
    )


def make_recorder(settings: Settings, plan: GroupPlan) -> TraceRecorder | None:
    """The recorder that `trace_dir` asks for, if any."""
    if settings.trace_dir is None:
        return None
    return TraceRecorder(
        settings.trace_dir,
        ranks=plan.num_ranks,
        blocks=plan.num_blocks,
        block_size=plan.order.tokens,
        max_pinned=pin_budget(settings, plan),
        max_attempts=settings.max_store_attempts,
    )


def share_memory(parts: Parts, settings: Settings, client: StoreClient, rank: int) -> SharedMemory | None:
    """The rank's fast path. Without it, one line says why."""
    if not settings.shared_memory:
        return None
    if settings.protocol != "tcp":
        obstacle = "that is only for tcp"
    elif settings.is_direct or settings.integrity == "off":
        obstacle = "that needs staged transfers with checksums"
    elif parts.local_store is not None:
        return SharedMemory(client, parts.local_store.connect_for_memory, f"rank {rank}")
    elif settings.preferred_segment:
        obstacle = "preferred_segment chooses the memory owner"
    else:
        return SharedMemory(client, lambda: connect_to_host(settings), f"rank {rank}")
    if rank == 0:
        logger.info("kvledger: transfers use %s and no shared memory, because %s", settings.protocol, obstacle)
    return None


def make_placement(
    parts: Parts, settings: Settings, client: StoreClient, shard: int, shared: SharedMemory | None = None
) -> Placement | None:
    """None where there is nothing to choose: the owners of the local store end together."""
    if parts.local_store is not None or settings.preferred_segment or settings.master_http == "off":
        return None
    if address := http_address(settings):
        return Placement(address, client, shard, shared.owners if shared else frozenset)
    if shard == 0:
        logger.info(UNPLACED, "the master is not at its default port, so the port of its metrics is unknown")
    return None


def say_compression(settings: Settings, keys: KeySpace) -> None:
    """Name what `compression` cannot do in this engine."""
    if settings.compression == "off":
        return
    if keys.format != COMPRESSED:
        logger.warning(
            "kvledger: compression = %r has no effect, because it needs staged transfers with checksums; "
            "set transfer_mode to staged and integrity to on",
            settings.compression,
        )
        return
    logger.info(
        "kvledger: new objects are compressed (format 3); only engines with compression and the same tensor parallel size "
        "load them"
    )


def make_rank_side(parts: Parts, settings: Settings, plan: GroupPlan, keys: KeySpace, rank: int) -> RankSide:
    """One rank's side. Rank 0 tests the store for its engine.

    Raises:
        StoreError: its client cannot join the store, or the store does not keep what it is given (`self_test`).
    """
    client = join_store(
        parts,
        settings,
        segment_bytes=settings.rank_segment_bytes,
        buffer_bytes=settings.rank_buffer_bytes,
        name=f"rank{rank}",
    )
    try:
        if rank == 0 and parts.self_tests:
            self_test(client, keys)
        if settings.old_master_address:
            buffer, wait_s = settings.rank_buffer_bytes, settings.lookup_timeout_s
            old = join_old_store(parts, settings, buffer_bytes=buffer, wait_s=wait_s, name=f"rank{rank}")
            client = TwoStores(client, old, loads_store=plan.recurrent)
        shared = share_memory(parts, settings, client, rank)
        return RankSide(
            settings=settings,
            rank=rank,
            replicas=plan.replicas,
            whole_loads=plan.whole_loads,
            keys=keys,
            client=client,
            clock=parts.clock,
            record_fence=parts.record_fence,
            shared=shared,
            placement=make_placement(parts, settings, client, rank // plan.replicas, shared),
            load_lanes=load_lanes(settings, plan.num_ranks),
        )
    except BaseException:
        client.close(shutdown_budget_s(settings.shutdown_timeout_s))
        raise

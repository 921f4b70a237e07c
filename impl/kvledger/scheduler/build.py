"""Builds the scheduler side from vLLM's configuration: its ledger, its lookup thread, its tiers and its budgets."""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.errors import StoreError
from kvledger.keys import ENCRYPTED, PACKED, KeySpace
from kvledger.local_store.attachment import LocalStore
from kvledger.mooncake import tenant_check
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.encrypted import encrypted
from kvledger.mooncake.join import ConnectStore, join_for_engine, join_old_store, store_health
from kvledger.observe.meter import Meter
from kvledger.observe.sharing import say_secrets
from kvledger.observe.store_size import capacities, say_store_size
from kvledger.observe.store_watch import TierUsage, has_metrics, space_of
from kvledger.observe.trace import TraceRecorder
from kvledger.protocol import Ledger, PinTable
from kvledger.runtime.health import Health
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.side import SchedulerSetup, SchedulerSide
from kvledger.scheduler.upkeep import Store
from kvledger.settings.config import DEFAULT_PINNED_FRACTION, Settings
from kvledger.settings.storage import Storage
from kvledger.tiers.kinds import tiers_of
from kvledger.vllm_glue.engine import Engine
from kvledger.vllm_glue.nan_outputs import watch_outputs
from kvledger.vllm_glue.writes import recompute_failed_loads
from kvledger.watched_tier import WatchedTier

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)

PREFETCH_SHARE = 0.25
KEPT_SHARE = 0.25
UNKNOWN_STORE_BYTES = 4 << 30
WATCH_LIMIT_S = 300.0
EXPIRED_FILES_STAY = (
    "kvledger: max_age_s cannot remove the files of Mooncake's SSD tier, although no engine loads them after that age; "
    "use disk_dir instead (docs/guides/customers.md#limit-the-age-of-kv)"
)
UNKNOWN_RUNNER = (
    "kvledger: this engine's model runner is unknown, so its output is not checked for NaN "
    "(docs/reference/limits.md#the-nan-check)"
)


def make_scheduler_side(
    vllm_config: "VllmConfig",
    storage: Storage,
    plan: GroupPlan,
    keys: KeySpace,
    *,
    engine: Engine,
    side_class: type[SchedulerSide],
    connect: ConnectStore,
    clock: Callable[[], float],
    attachment: LocalStore | None,
    if_failed: ExitStack,
) -> SchedulerSide:
    """Join the store and build the scheduler side. All that must be closed after an error is added to `if_failed`.

    Raises:
        StoreError: the engine loads, and its client for lookups cannot join the store.
    """
    settings, config, facts = storage.settings, vllm_config.kv_transfer_config, engine.facts
    recompute_failed_loads(config)
    say_compression(settings, keys)
    say_secrets(storage, keys, saves=settings.saves_as(config.kv_role))
    say_limits(storage)
    meter = Meter(clock)
    health = store_health(settings, "lookups", clock)
    tiers = start_tiers(connect, storage, keys, health, meter)
    for watched in tiers:
        if_failed.callback(watched.close, 0.0)
    limits = [usage.limit_bytes for watched in tiers if (usage := TierUsage(watched.tier.figures).figures())]
    disk_bytes = sum(limits) or (attachment.info.disk_bytes if attachment and attachment.info.ssd_tier else 0)
    size = say_store_size(storage, plan, attachment.info.segment_bytes if attachment else None, disk_bytes)
    if settings.trace_dir is not None:
        plan = replace(plan, tail_unit=0)  # an event trace, like the model, knows whole blocks only
    decoded_only = config.kv_role == "kv_consumer" and settings.save_decode_cache
    may_save = settings.saves_as(config.kv_role)
    saves_prompts = may_save and not decoded_only
    if plan.groups and engine.has_core and not all(engine.ask_ranks(watch_outputs, (), WATCH_LIMIT_S)):
        logger.warning(UNKNOWN_RUNNER)
    lookups = None
    if storage.loads or saves_prompts:  # an engine that only saves needs rechecks
        own = storage.client(transfers=False)
        runs = attachment.alive if attachment else None
        try:
            client = join_for_engine(
                connect, own, name="lookup", keys=keys, health=health, has_tiers=bool(tiers), local_store_runs=runs
            )
        except StoreError as error:
            if storage.loads:
                raise
            logger.warning("kvledger: until its restart, this engine notices late what the store has lost: %s", error)
        else:
            lookups = LookupService(
                client=encrypted(client, keys, settings),
                keys=keys,
                shards=plan.num_shards,
                chunk_blocks=settings.lookup_chunk_blocks,
                has_disks=storage.has_ssd_tier,
                tiers=tiers,
                timeout_s=settings.lookup_timeout_s,
                health=health,
                clock=clock,
                meter=meter,
            )
            if_failed.callback(lookups.close, settings.shutdown_timeout_s)
    # A save waits for its step's output, and its report for a later step's output. A copy may miss one more step.
    budget = pin_budget(storage, plan, (2 * facts.steps_in_flight + 1) * facts.step_tokens)
    tells_of_space = has_metrics(storage) and not storage.has_ssd_tier  # the SSD tier takes the rest
    has_writable_tier = any(watched.tier.is_writable for watched in tiers)
    limits_saves = may_save and tells_of_space and not has_writable_tier and can_limit(vllm_config, plan)
    store = Store(
        tiers=tiers,
        read_space=partial(space_of, storage, attachment),
        tells_of_space=tells_of_space,
        prefetch_blocks=prefetch_blocks(storage, plan, attachment) if tiers else 0,
        kept_bytes=kept_bytes(settings, attachment),
        limiting_bytes=size.memory_bytes if limits_saves else 0,
        size=size.text,
    )
    return side_class(
        settings=SchedulerSetup(storage, engine, store),
        plan=plan,
        keys=keys,
        ledger=make_ledger(settings, plan, PinTable(budget)),
        lookups=lookups,
        may_save=may_save,
        decoded_only=decoded_only,
        recorder=make_recorder(settings, plan, budget),
        clock=clock,
        meter=meter,
    )


def can_limit(vllm_config: "VllmConfig", plan: GroupPlan) -> bool:
    """Whether `SaveLimit` can work: a prompt's beginning must hit without its end, and its size in the store must be known."""
    if plan.slides:
        return False
    # `stored_bytes` assumes that all groups and pipeline stages have objects of one size.
    has_one_group = len(plan.groups) == 1 and not plan.other_groups
    return has_one_group and vllm_config.parallel_config.pipeline_parallel_size == 1 and plan.stored_bytes > 0


def kept_bytes(settings: Settings, attachment: LocalStore | None) -> int:
    """`max_kept_bytes`, or by default a share of the memory that the settings name."""
    if settings.max_kept_bytes is not None:
        return settings.max_kept_bytes
    if attachment is None:
        memory = settings.rank_segment_bytes or UNKNOWN_STORE_BYTES
    else:
        memory = attachment.segment_bytes if settings.has_auto_size else settings.segment_bytes
    return int(KEPT_SHARE * memory)


def prefetch_blocks(storage: Storage, plan: GroupPlan, attachment: LocalStore | None) -> int:
    """The budget of the prefetches. The master cannot evict these blocks, so they must leave room for saves."""
    settings, block_bytes = storage.settings, max(1, plan.stored_bytes)
    if settings.max_prefetch_bytes is not None:
        return settings.max_prefetch_bytes // block_bytes
    memory = attachment.info.segment_bytes if attachment else capacities(storage).get("memory")
    memory = memory or settings.rank_segment_bytes or UNKNOWN_STORE_BYTES
    return min(plan.num_blocks, int(PREFETCH_SHARE * memory / block_bytes))


def start_tiers(
    connect: ConnectStore, storage: Storage, keys: KeySpace, health: Health, meter: Meter
) -> list[WatchedTier]:
    """Open the tiers for the lookups. Only this process logs what is wrong with a tier at the start."""
    settings = storage.settings

    def join(old: Storage) -> StoreClient:
        return join_old_store(connect, old.client(transfers=False), keys, name="lookup old")

    tiers = [WatchedTier(tier, settings, health.faults, meter) for tier in tiers_of(storage, join)]
    for watched in tiers:
        if settings.transfer_mode == "direct":
            logger.warning("kvledger: transfer_mode = 'direct' has no effect, because %s needs staging", watched.place)
        for line in watched.start():
            logger.warning("kvledger: %s", line)
        if not watched.tier.is_writable:
            logger.info("kvledger: %s is read-only; its hits are copied into the store's memory", watched.place)
    return tiers


def pin_budget(storage: Storage, plan: GroupPlan, usual_tokens: int = 0) -> int:
    """The most blocks that may be pinned at once: a share of the pool, but enough for the `usual_tokens` of healthy saves.

    With staged transfers, a pin lasts only for a copy, whatever the store does. So the budget always covers a request
    of full length, and even a pool that barely fits such a request saves all of it.

    With direct transfers, a pin lasts for as long as the store hangs. So a request of full length and the null block
    must always fit beside the pins. The budget is at least 1, even if the pool is too small for that.
    """
    settings = storage.settings
    if settings.max_pinned_blocks is not None:
        return min(settings.max_pinned_blocks, plan.num_blocks)
    share = int(plan.num_blocks * settings.max_pinned_fraction)
    if settings.max_pinned_fraction >= DEFAULT_PINNED_FRACTION:  # whoever lowers it prefers free blocks to saves
        share = max(share, plan.begun(usual_tokens))
    longest = plan.max_blocks_per_request
    if not storage.is_direct:
        return min(max(share, longest), plan.num_blocks - 1)
    return max(1, min(share, plan.num_blocks - 1 - longest))


def make_ledger(settings: Settings, plan: GroupPlan, pins: PinTable) -> Ledger:
    """The scheduler side's ledger."""
    return Ledger(
        num_ranks=plan.num_ranks,
        pins=pins,
        max_store_attempts=settings.max_store_attempts,
        stall_timeout_s=settings.stall_timeout_s,
        retry_backoff_s=settings.retry_backoff_s,
        outage_pause_s=settings.breaker_open_s,
        cache_blocks=plan.num_blocks,
    )


def make_recorder(settings: Settings, plan: GroupPlan, budget: int) -> TraceRecorder | None:
    """The writer of the event trace, if `trace_dir` is set."""
    if settings.trace_dir is None:
        return None
    return TraceRecorder(
        settings.trace_dir,
        ranks=plan.num_ranks,
        blocks=plan.num_blocks,
        block_size=plan.order.tokens,
        max_pinned=budget,
        max_attempts=settings.max_store_attempts,
    )


def say_compression(settings: Settings, keys: KeySpace) -> None:
    """Warn if the operator has asked for smaller objects, and does not get them."""
    if settings.compression == "zstd" and keys.format not in (PACKED, ENCRYPTED):
        logger.warning(
            "kvledger: compression = 'zstd' packs no new object, because that needs bf16 KV, and staged transfers with "
            "checksums; set transfer_mode to staged and integrity to on, or remove the setting"
        )


def say_limits(storage: Storage) -> None:
    """Warn of settings that cannot have their full effect with this store."""
    settings = storage.settings
    if settings.start_without_store and storage.is_direct and not storage.is_local:
        logger.warning("kvledger: start_without_store has no effect, because direct transfers are tested at the start")
    if not storage.is_local and (line := tenant_check.warning(storage)):
        logger.warning("kvledger: %s", line)
    if settings.max_age_s is not None and storage.has_ssd_tier:
        logger.warning(EXPIRED_FILES_STAY)

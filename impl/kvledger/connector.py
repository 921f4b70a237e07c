"""vLLM's face: the class that vLLM loads. Delegates to the scheduler side or the rank side; decides nothing."""

from kvledger.vllm_interface import check_hooks, check_names

# vLLM imports this module within seconds of its start. A release that lacks a name is refused here, and not by an ImportError
# below or an AttributeError at the first request.
check_names()

import logging
import os
import sys
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from vllm.config import get_current_vllm_config_or_none
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    KVConnectorWorkerMetadata,
    SupportsHMA,
)
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats
from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tensor_model_parallel_rank
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from kvledger import vllm_compat
from kvledger.assembly import (
    Parts,
    check_allocator,
    check_sleep_mode,
    make_rank_side,
    make_scheduler_side,
    moves_nothing,
    on_embedded,
    recompute_failed_loads,
)
from kvledger.cache.copies import check_copies
from kvledger.cache.layers import stored_layers
from kvledger.cache.layout_choice import wanted_layout
from kvledger.cache.plan import plan_groups, plan_nothing
from kvledger.cache.ranks import rank_number
from kvledger.cache.shared_heads import share_heads
from kvledger.cache.tables import BlockIds
from kvledger.cache.token_data import without_unsafe_loads
from kvledger.config import Settings
from kvledger.errors import ProtocolError
from kvledger.identity.front_end import watch_front_end
from kvledger.identity.namespace import build_keys
from kvledger.keys import KeySpace
from kvledger.metadata import LedgerMetadata, LedgerWorkerMetadata, RankStore
from kvledger.mooncake.devices import for_current_gpu
from kvledger.mooncake.embedded import EmbeddedStore, ensure_embedded, keep_alive
from kvledger.mooncake.installed import check_direct, installed_distribution
from kvledger.observe import metrics
from kvledger.observe.events import StoreEvents
from kvledger.observe.savings import Savings
from kvledger.observe.stats import LedgerPromMetrics, LedgerStats, Summary
from kvledger.observe.store_watch import watch_store
from kvledger.place import Joined, Place, check_one_store, decided, settings_here
from kvledger.plugin import share_vllm_logging
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.rank_side import RankSide
from kvledger.worker.selftest import batch_bytes, check_round_trip

if TYPE_CHECKING:
    from prometheus_client.metrics import MetricWrapperBase as PromMetric
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.distributed.kv_events import KVCacheEvent
    from vllm.forward_context import ForwardContext
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request

logger = logging.getLogger(__name__)

_HIT_SOURCES = {metrics.MEMORY: CacheHitSource.HOST, metrics.DISK: CacheHitSource.DISK}

# The front end never builds a connector. It imports this module while it checks its configuration.
watch_front_end()


class MooncakeLedgerConnector(KVConnectorBase_V1, SupportsHMA):
    """Keeps full KV blocks in a Mooncake store, under the protocol of `docs/protocol.md`.

    Raises:
        ConfigError: a setting, model or parallel layout that cannot work, at start, naming field, value and remedy.
        StoreError: the store cannot be reached at start.
    """

    parts: ClassVar[Parts] = Parts()
    """What it is made of; a subclass may have others."""

    def __init__(self, vllm_config: "VllmConfig", role: KVConnectorRole, kv_cache_config: "KVCacheConfig") -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)
        share_vllm_logging()
        self._scheduler: SchedulerSide | None = None
        self._rank: RankSide | None = None
        self._savings: Savings | None = None
        self._lease: EmbeddedStore | None = None
        settings = settings_here(self._kv_transfer_config.kv_connector_extra_config, os.environ)
        idle = moves_nothing(settings, self._kv_transfer_config)
        settings = without_unsafe_loads(settings, vllm_config)
        self._plan = (plan_nothing if idle else plan_groups)(vllm_config, kv_cache_config)
        try:
            self._check_failure_policy(settings)
            embedded = settings.embedded_store
            self._self_test_bytes = batch_bytes(settings, self._plan.num_ranks)
            settings, parts = self._attach(settings)
            self._settings = settings
            self._joined = Joined(settings.master_server_address, embedded, Place.here())
            self._direct, self._protocol = settings.is_direct, settings.protocol
            check_sleep_mode(settings, vllm_config, tells=vllm_compat.tells_of_sleep())
            keys = KeySpace(namespace="none")
            if not idle:
                self._plan, heads = share_heads(self._plan, vllm_config, kv_cache_config, settings)
                keys = build_keys(vllm_config, kv_cache_config, self._plan, settings, heads)
            self._namespace = keys.namespace
            self._heads = keys.heads.per_shard if keys.heads is not None else 1
            if role is KVConnectorRole.SCHEDULER:
                self._scheduler = make_scheduler_side(
                    parts,
                    settings,
                    self._plan,
                    keys,
                    config=self._kv_transfer_config,
                    steps_in_flight=vllm_config.max_concurrent_batches,
                )
            else:
                rank = rank_number(
                    vllm_config.parallel_config,
                    stage=get_pp_group().rank_in_group,
                    tensor_rank=get_tensor_model_parallel_rank(),
                    prefill_rank=get_pcp_group().rank_in_group,
                )
                self._rank = make_rank_side(parts, for_current_gpu(settings), self._plan, keys, rank)
        except BaseException:
            self.shutdown()
            raise

    # -- construction ------------------------------------------------------

    def _check_failure_policy(self, settings: Settings) -> None:
        """As a child of MultiConnector: core reads the outer configuration, which a worker builds its connectors under.

        The scheduler's process builds them under none, and later than the ranks: what is wrong is refused by then.
        """
        current = get_current_vllm_config_or_none()
        core = None if current is None else current.kv_transfer_config
        self._is_child = core is not None and core is not self._kv_transfer_config
        if settings.enable_lookup and self._is_child:
            recompute_failed_loads(self._kv_transfer_config, core)

    def _attach(self, settings: Settings) -> tuple[Settings, Parts]:
        """With no store address: the host's embedded store, started if nobody has yet."""
        if self.role is KVConnectorRole.SCHEDULER:
            for line in settings.given():
                logger.info("kvledger: %s", line)
        if not settings.embedded_store:
            return settings, self.parts
        self._lease = ensure_embedded(settings)
        return settings.attached_to(self._lease.master_address), on_embedded(self.parts, self._lease, settings)

    @property
    def scheduler_side(self) -> SchedulerSide:
        """The scheduler side.

        Raises:
            ProtocolError: this is a rank's connector.
        """
        if self._scheduler is None:
            raise ProtocolError("scheduler-side hook called on a rank's connector, or after shutdown")
        return self._scheduler

    @property
    def rank_side(self) -> RankSide:
        """The rank side.

        Raises:
            ProtocolError: this is the scheduler's connector.
        """
        if self._rank is None:
            raise ProtocolError("rank-side hook called on the scheduler's connector, or after shutdown")
        return self._rank

    # -- what kind of connector this is ------------------------------------

    @property
    def requires_kv_delivery(self) -> bool:
        """A cache: a lost save is a later miss, so preempted requests keep their tokens in flight."""
        return False

    @property
    def supports_transfer_polling(self) -> bool:
        """vLLM may ask for finished loads between steps, so a hit does not wait for one more step."""
        return True

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: "KVTransferConfig") -> bool:
        return True

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: "KVTransferConfig") -> Any:
        """Direct transfers register the KV cache, so vLLM must allocate each of its segments in one piece."""
        settings = settings_here(kv_transfer_config.kv_connector_extra_config, os.environ)
        return vllm_compat.cache_access(registers=settings.is_direct)

    @classmethod
    def supports_sleep_mode(cls, kv_transfer_config: "KVTransferConfig") -> bool:
        """Asked by vLLM 0.33 on, which calls `unregister_kv_caches` and `restore_kv_caches`; see `check_sleep_mode`."""
        return True

    @classmethod
    def requires_piecewise_for_cudagraph(cls, extra_config: dict[str, Any]) -> bool:
        """No. With CUDA graphs vLLM asks this within seconds, in the process that starts the engine.

        So a wrong setting is refused here, before weights are loaded, and the settings of all processes are decided here.
        The store of this host waits for the engine from now on.
        """
        extra_config.update(decided(extra_config, os.environ))
        keep_alive(settings_here(extra_config, os.environ))
        return False

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: "VllmConfig") -> str | None:
        settings = settings_here(vllm_config.kv_transfer_config.kv_connector_extra_config, os.environ)
        return wanted_layout(vllm_config, settings)

    # -- scheduler side ----------------------------------------------------

    def bind_kv_cache_manager(self, kv_cache_manager: "KVCacheManager") -> None:
        super().bind_kv_cache_manager(kv_cache_manager)
        meter, observer = self.scheduler_side.meter, self.scheduler_side.observer
        meter.on = vllm_compat.collects_stats(kv_cache_manager)
        if meter.on and self._savings is None:
            steps, clock = self._vllm_config.max_concurrent_batches, self.parts.clock or time.monotonic
            observer.savings = self._savings = Savings(meter, kv_cache_manager, steps, clock)
            observer.store = watch_store(self._settings, self._lease)
        if kv_cache_manager.block_pool.enable_kv_cache_events:
            observer.events = StoreEvents(kv_cache_manager, self._plan)
        self.scheduler_side.blocks.tables = lambda r: [*map(BlockIds, kv_cache_manager.get_blocks(r).blocks)]

    def bind_gpu_block_pool(self, gpu_block_pool: "BlockPool") -> None:
        self.scheduler_side.blocks.bind(gpu_block_pool)

    def on_new_request(self, request: "Request") -> None:
        self.scheduler_side.arrived(request)

    def may_load_async(self, request: "Request") -> bool:
        return self.scheduler_side.may_load(request)

    def get_num_new_matched_tokens(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        return self.scheduler_side.match(request, num_computed_tokens)

    def update_state_after_alloc(self, request: "Request", blocks: "KVCacheBlocks", num_external_tokens: int) -> None:
        load = self.scheduler_side.admitted(request, num_external_tokens)
        if load is not None and self._savings is not None:
            store = self.scheduler_side.observer.store
            unasked = store is not None and store.uses_disks and not self._settings.enable_offload
            self._savings.accept(request.request_id, load.tokens, None if unasked else load.on_disk)

    def get_external_cache_hit_sources(self, request: "Request", num_external_tokens: int) -> dict[CacheHitSource, int]:
        sources = self._savings.sources(request.request_id) if self._savings is not None else {}
        known = {theirs: sources[ours] for ours, theirs in _HIT_SOURCES.items() if sources.get(ours)}
        if sum(known.values()) != num_external_tokens:
            known = super().get_external_cache_hit_sources(request, num_external_tokens)
        return known

    def build_connector_meta(self, scheduler_output: "SchedulerOutput") -> KVConnectorMetadata:
        side = self.scheduler_side
        plan = side.build_step(scheduler_output)
        if self._savings is not None:
            self._savings.begin_step(scheduler_output)
        return LedgerMetadata(plan, stats=side.meter.on)

    def update_connector_output(self, connector_output: "KVConnectorOutput") -> None:
        meta = connector_output.kv_connector_worker_meta
        if isinstance(meta, LedgerWorkerMetadata):
            self.scheduler_side.apply_reports(meta.reports(), meta.copied(), meta.abandoned)
            self.scheduler_side.lose(meta.over)

    def request_finished(self, request: "Request", block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        self.scheduler_side.finished(request)
        return False, None

    def request_finished_all_groups(
        self, request: "Request", block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        self.scheduler_side.finished(request)
        return False, None

    def register_finished_partial_tail(
        self, request: "Request", block_ids: tuple[list[int], ...], partial_tail_offloads: list[tuple[int, int, int]]
    ) -> bool:
        self.scheduler_side.ended_within_block(request, partial_tail_offloads)
        return False

    def set_xfer_handshake_metadata_pp_aware(
        self, metadata: dict[tuple[int, int], KVConnectorHandshakeMetadata]
    ) -> None:
        ranks = [rank for rank in metadata.values() if isinstance(rank, RankStore)]
        check_one_store(self._joined, [rank.joined for rank in ranks])
        for rank in ranks:
            rank.check_namespace(self._namespace)

    def has_pending_block_frees(self) -> bool:
        return self.scheduler_side.has_pending_block_frees()

    def has_pending_push_work(self) -> bool:
        return self._scheduler is not None and self._scheduler.has_open_jobs()

    def reset_cache(self) -> bool | None:
        side = self.scheduler_side
        return side.reset(refused=not side.blocks.is_empty())

    def snapshot(self) -> dict[str, Any]:
        """Figures of the scheduler side; plain values."""
        return self.scheduler_side.snapshot()

    # -- rank side ---------------------------------------------------------

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        try:
            stored = stored_layers(self._plan, kv_caches, self._heads)
            if self._plan.core_unit:
                check_copies(kv_caches, self._plan.num_blocks)
            if self._direct:
                cumem = self._vllm_config.model_config.enable_cumem_allocator
                for device_type in {tensor.device.type for layers in stored.values() for tensor in layers.values()}:
                    check_allocator(self._protocol, device_type, cumem=cumem)
                    check_direct(device_type, installed_distribution())
            self.rank_side.register(stored, self._plan.num_blocks)
            # Only vLLM 0.35 has `on_kv_cache_ready`. An extensible cache has its final memory here already (contract R-18).
            if self.parts.self_tests and self.rank_side.threads is not None:
                check_round_trip(self.rank_side.threads, self._self_test_bytes, self._protocol)
        except BaseException:
            self.shutdown()
            raise

    def get_handshake_metadata(self) -> KVConnectorHandshakeMetadata | None:
        """This rank's store and namespace. MultiConnector passes on what its first child says, so a child says nothing."""
        return None if self._is_child else RankStore(self._joined, self._namespace)

    def on_kv_cache_ready(self) -> None:
        self.rank_side.check_memory()

    def unregister_kv_caches(self) -> None:
        self.rank_side.unregister()

    def restore_kv_caches(self) -> None:
        self.rank_side.restore()

    def bind_connector_metadata(self, connector_metadata: KVConnectorMetadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        if isinstance(connector_metadata, LedgerMetadata):
            self.rank_side.meter.on = connector_metadata.stats
            self.rank_side.bind(connector_metadata.plan)

    def start_load_kv(self, forward_context: "ForwardContext", **kwargs: Any) -> None:
        self.rank_side.start_loads()

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Nothing: a request waits until its load has arrived."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        """Nothing: whole blocks are stored from `wait_for_save` on."""

    def wait_for_save(self) -> None:
        # vLLM calls this from a `finally`, so also while an exception of the forward is on its way up.
        self.rank_side.submit_stores(forward_failed=sys.exc_info()[0] is not None)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str] | None, set[str] | None]:
        self.rank_side.collect()
        return None, self.rank_side.take_finished_loads() or None

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        results = super().get_transfer_results(finished_req_ids)
        results.failed_recving = self.rank_side.take_failed_loads()
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self.rank_side.take_bad_blocks()

    def build_connector_worker_meta(self) -> KVConnectorWorkerMetadata | None:
        side = self.rank_side
        reports, copied, abandoned = side.take_reports(), side.take_copied(), side.take_abandoned()
        if not (reports or copied or abandoned):
            return None
        return LedgerWorkerMetadata.of(reports, copied, side.over(), abandoned)

    # -- what others see ---------------------------------------------------

    def get_kv_connector_stats(self) -> KVConnectorStats | None:
        if self._savings is not None:
            self._savings.end_step()
        side = self._scheduler or self._rank
        figures = side.telemetry() if side is not None else None
        return LedgerStats(figures) if figures else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> KVConnectorStats | None:
        return Summary(data or {})

    @classmethod
    def build_prom_metrics(
        cls,
        vllm_config: "VllmConfig",
        metric_types: dict[type["PromMetric"], type["PromMetric"]],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> KVConnectorPromMetrics:
        return LedgerPromMetrics(vllm_config, metric_types, labelnames, per_engine_labelvalues)

    def take_events(self) -> Iterable["KVCacheEvent"]:
        events = self.scheduler_side.observer.events
        return events.take() if events is not None else ()

    # -- end ---------------------------------------------------------------

    def shutdown(self) -> None:
        """End threads and clients, bounded; safe on a half-built object and when called twice."""
        if self._rank is not None:
            self._rank.close()
        if self._scheduler is not None:
            self._scheduler.close()
        if self._lease is not None:
            self._lease.release()
            self._lease = None


check_hooks(MooncakeLedgerConnector)

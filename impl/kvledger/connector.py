"""The KV connector class that vLLM loads.

vLLM builds it once in its scheduler and once in each rank. It decides nothing, and passes each hook on to
`SchedulerSide` or `RankSide`.
"""

from kvledger.vllm_glue.interface import check_hooks, check_names

# vLLM imports this module within seconds of its start. A release that lacks a name is refused here, and not by an ImportError
# below or an AttributeError at the first request.
check_names()

import logging
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, ClassVar

import torch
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
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from kvledger.assembly import Parts
from kvledger.cache.layout_choice import wanted_layout
from kvledger.errors import ProtocolError, UnsupportedError
from kvledger.identity.media import watch_front_end
from kvledger.local_store.attachment import renew_linger
from kvledger.metadata import LedgerMetadata, LedgerWorkerMetadata, NoPlan, RankHandshake
from kvledger.observe import metrics
from kvledger.observe.stats import LedgerPromMetrics, LedgerStats, Summary
from kvledger.plugin import share_vllm_logging
from kvledger.refusals import check_before_weights
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.place import check_hosts, decide_in, is_decided_here, settings_here
from kvledger.sides import Sides
from kvledger.vllm_glue import compat, reach, writes
from kvledger.without_store import leave_out_connector, snapshot_without_store
from kvledger.worker.side import RankSide, StepResults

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

__all__ = ["MooncakeLedgerConnector"]

logger = logging.getLogger(__name__)

_HIT_SOURCES = {metrics.MEMORY: CacheHitSource.HOST, metrics.DISK: CacheHitSource.DISK}

# The front end never builds a connector. It imports this module while it checks its configuration.
watch_front_end()


class MooncakeLedgerConnector(KVConnectorBase_V1, SupportsHMA):
    """A vLLM KV connector that saves computed KV blocks in a Mooncake store, and loads them instead of computing them again.

    It follows the protocol of `docs/internals/protocol.md`.

    If kvledger cannot store a model's KV, the engine logs a warning and serves without the store. `Sides.obstacle` is
    then set, and the hooks do nothing. Each hook checks that itself, because a decorator would add calls to every step.

    Raises:
        ConfigError: a setting that cannot work, or a set-up that would give wrong output. It names field, value and remedy.
        StoreError: the store cannot be reached at start.
    """

    parts: ClassVar[Parts] = Parts()
    """The replaceable parts, such as the store client. A subclass may set others."""

    def __init__(self, vllm_config: "VllmConfig", role: KVConnectorRole, kv_cache_config: "KVCacheConfig") -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)
        share_vllm_logging()
        self._sides = Sides(self.parts, vllm_config, kv_cache_config, is_scheduler=role is KVConnectorRole.SCHEDULER)
        self._before_the_forward = reach.handled_exception()
        # What the rank has handed out, and vLLM has not asked for yet.
        self._failed_loads: set[str] = set()
        self._bad_blocks: set[int] = set()
        self._message: KVConnectorWorkerMetadata | None = None

    @property
    def scheduler_side(self) -> SchedulerSide:
        """The scheduler side.

        Raises:
            ProtocolError: this is a rank's connector.
        """
        if self._sides.scheduler is None:
            raise self._sides.obstacle or ProtocolError("scheduler-side hook called on a rank's connector")
        return self._sides.scheduler

    @property
    def rank_side(self) -> RankSide:
        """The rank side.

        Raises:
            ProtocolError: this is the scheduler's connector.
        """
        if self._sides.rank is None:
            raise self._sides.obstacle or ProtocolError("rank-side hook called on the scheduler's connector")
        return self._sides.rank

    # -- what kind of connector this is ------------------------------------

    @property
    def requires_kv_delivery(self) -> bool:
        """No: a lost save only costs a later miss. So vLLM lets preempted requests keep their tokens in flight."""
        return False

    @property
    def supports_transfer_polling(self) -> bool:
        """vLLM may ask for finished loads between steps, so a hit does not wait for one more step."""
        return True

    @property
    def supports_divergent_local_hybrid_hits(self) -> bool:
        """If true, vLLM's own hit may lack its recurrent state, and NIXL sends only that state and the new tokens.

        vLLM would then ask for hits behind its attention blocks only, so a stored state within them could not be loaded.
        """
        return not self._sides.loads

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: "KVTransferConfig") -> bool:
        """If true, some kernels assume that a block's unused slots hold no NaN. Another engine's block may hold any bytes there."""
        return not settings_here(kv_transfer_config.kv_connector_extra_config, os.environ).enable_lookup

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: "KVTransferConfig") -> bool:
        return True

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: "KVTransferConfig") -> Any:
        """Direct transfers register the KV cache, so vLLM must allocate each of its segments in one piece."""
        settings = settings_here(kv_transfer_config.kv_connector_extra_config, os.environ)
        return compat.cache_access(registers=settings.asks_for_direct)

    @classmethod
    def supports_sleep_mode(cls, kv_transfer_config: "KVTransferConfig") -> bool:
        """Asked by vLLM 0.33 on, which calls `unregister_kv_caches` and `restore_kv_caches`; see `check_sleep_mode`."""
        return True

    @classmethod
    def check_engine(cls, vllm_config: "VllmConfig", own: "KVTransferConfig") -> None:
        """No hook of vLLM: `plugin.py` calls this before the weights load. `own` is this connector's configuration."""
        share_vllm_logging()
        check_before_weights(vllm_config, own, cls)
        model = vllm_config.model_config
        if model.is_encoder_decoder and own is vllm_config.kv_transfer_config:
            # vLLM's scheduler would fail, even with a connector that does nothing.
            cause = "vLLM allows no KV connector with an encoder-decoder model"
            leave_out_connector(vllm_config, UnsupportedError("model", model.model, cause))

    @classmethod
    def requires_piecewise_for_cudagraph(cls, extra_config: dict[str, Any]) -> bool:
        """No. But with CUDA graphs, vLLM asks this within seconds of its start, in the process that starts the engine.

        So kvledger uses this hook to decide the settings of all processes, and to keep an idle local store from ending
        before the engine attaches.
        """
        share_vllm_logging()
        decide_in(extra_config, os.environ)
        settings, parallel = settings_here(extra_config, os.environ), reach.parallel_config()
        if parallel is not None and is_decided_here(extra_config):
            warning = check_hosts(settings, parallel)
            if warning:
                logger.warning("kvledger: %s", warning)
        renew_linger(settings)
        return False

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: "VllmConfig") -> str | None:
        settings = settings_here(vllm_config.kv_transfer_config.kv_connector_extra_config, os.environ)
        return wanted_layout(settings)

    # -- scheduler side ----------------------------------------------------

    def bind_kv_cache_manager(self, kv_cache_manager: "KVCacheManager") -> None:
        if not self._sides.obstacle:
            super().bind_kv_cache_manager(kv_cache_manager)
            self._sides.engine.bind(kv_cache_manager, self)
        self._sides.end_start(kv_cache_manager)

    def bind_gpu_block_pool(self, gpu_block_pool: "BlockPool") -> None:
        if not self._sides.obstacle:
            self.scheduler_side.blocks.bind(gpu_block_pool)

    def on_new_request(self, request: "Request") -> None:
        if not self._sides.obstacle:
            self.scheduler_side.arrived(request)

    def may_load_async(self, request: "Request") -> bool:
        return not self._sides.obstacle and self.scheduler_side.may_load(request)

    def get_num_new_matched_tokens(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        if self._sides.obstacle:
            return 0, False
        return self.scheduler_side.match(request, num_computed_tokens)

    def update_state_after_alloc(self, request: "Request", blocks: "KVCacheBlocks", num_external_tokens: int) -> None:
        if self._sides.obstacle:
            return
        self.scheduler_side.admitted(request, num_external_tokens)
        writes.count_only_loaded_tokens(request)

    def get_external_cache_hit_sources(self, request: "Request", num_external_tokens: int) -> dict[CacheHitSource, int]:
        sources = self.scheduler_side.observer.hit_sources(request.request_id)
        known = {theirs: sources[ours] for ours, theirs in _HIT_SOURCES.items() if sources.get(ours)}
        if sum(known.values()) != num_external_tokens:
            known = super().get_external_cache_hit_sources(request, num_external_tokens)
        return known

    def build_connector_meta(self, scheduler_output: "SchedulerOutput") -> KVConnectorMetadata:
        if self._sides.obstacle:
            return NoPlan()
        side = self.scheduler_side
        return LedgerMetadata(side.build_step(scheduler_output), stats=side.meter.on)

    def update_connector_output(self, connector_output: "KVConnectorOutput") -> None:
        if self._sides.obstacle:
            return
        side = self.scheduler_side
        if connector_output.kv_connector_stats is not None:
            self._sides.exporter.add(connector_output.kv_connector_stats)
        self._sides.engine.reports_arrived()
        side.loads_ended(
            connector_output.finished_recving or (),
            connector_output.failed_recving or (),
            connector_output.invalid_block_ids or (),
        )
        meta = connector_output.kv_connector_worker_meta
        if meta is not None and isinstance(meta, LedgerWorkerMetadata):
            side.compare_copies(meta.samples)
            side.found_nan(meta.nan_blocks)
            side.found_suspects(meta.suspect_saves)
            side.save_limit.hear(meta.packed_shares)
            side.time_loads(meta.load_seconds)
            side.apply_reports(meta.reports(), meta.copied(), meta.abandoned)
            side.lose(meta.dead_kinds)
            side.heard_problems.of_ranks.update(meta.problems)

    def request_finished(self, request: "Request", block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(
        self, request: "Request", block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        if self._sides.obstacle:
            return False, None
        self.scheduler_side.finished(request)
        return False, self.scheduler_side.receipt(request)

    def register_finished_partial_tail(
        self, request: "Request", block_ids: tuple[list[int], ...], partial_tail_offloads: list[tuple[int, int, int]]
    ) -> bool:
        if not self._sides.obstacle:
            self.scheduler_side.ended_within_block(request, partial_tail_offloads)
        return False

    def set_xfer_handshake_metadata_pp_aware(
        self, metadata: dict[tuple[int, int], KVConnectorHandshakeMetadata]
    ) -> None:
        """Check that the ranks use the scheduler's store and namespace. Under vLLM's engine, `Sides` has checked that already."""
        if not self._sides.obstacle:
            self._sides.check_ranks([rank for rank in metadata.values() if isinstance(rank, RankHandshake)])

    def has_pending_block_frees(self) -> bool:
        return not self._sides.obstacle and self.scheduler_side.has_pending_block_frees()

    def has_pending_push_work(self) -> bool:
        return self._sides.scheduler is not None and self._sides.scheduler.has_open_jobs()

    def reset_cache(self) -> bool | None:
        if self._sides.obstacle:
            return True
        side = self.scheduler_side
        return side.reset(refused=not side.blocks.is_empty())

    def snapshot(self) -> dict[str, Any]:
        """Figures of the scheduler side; plain values. `state` and `causes` say whether the cache works."""
        if self._sides.obstacle is not None:
            return snapshot_without_store(self._sides.obstacle)
        return self.scheduler_side.snapshot()

    # -- rank side ---------------------------------------------------------

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        if not self._sides.obstacle:
            self._sides.register(self.rank_side, kv_caches)

    def get_handshake_metadata(self) -> KVConnectorHandshakeMetadata | None:
        """This rank's store and namespace. MultiConnector passes on what its first child says, so a child says nothing."""
        return None if self._sides.obstacle or self._sides.is_child else self._sides.handshake()

    def on_kv_cache_ready(self) -> None:
        if not self._sides.obstacle:
            self.rank_side.check_memory()

    def unregister_kv_caches(self) -> None:
        if not self._sides.obstacle:
            self.rank_side.unregister()

    def restore_kv_caches(self) -> None:
        if not self._sides.obstacle:
            self.rank_side.restore()

    def bind_connector_metadata(self, connector_metadata: KVConnectorMetadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        self._before_the_forward = reach.handled_exception()
        if isinstance(connector_metadata, LedgerMetadata):
            side = self.rank_side
            side.meter.on = connector_metadata.stats
            side.bind(connector_metadata.plan)

    def start_load_kv(self, forward_context: "ForwardContext", **kwargs: Any) -> None:
        if not self._sides.obstacle:
            self.rank_side.start_loads()

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Nothing: a request waits until its load has arrived."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        """Nothing: whole blocks are stored from `wait_for_save` on."""

    def wait_for_save(self) -> None:
        if self._sides.obstacle:
            return
        # Up to 0.33 vLLM calls this from a `finally`, so also while an exception of the forward is on its way up.
        # An exception that was there before the forward belongs to a caller who runs the engine in an `except` block.
        self.rank_side.submit_saves(forward_failed=reach.handled_exception() not in (None, self._before_the_forward))

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str] | None, set[str] | None]:
        """Collect the rank's results, and return its finished loads. The rest is kept until vLLM calls the next three hooks."""
        if self._sides.obstacle or not self.rank_side.has_work():
            return None, None
        results = self.rank_side.collect()
        self._failed_loads |= results.failed_loads
        self._bad_blocks |= results.bad_blocks
        if results.concern_the_scheduler_side:
            self._add_to_message(results)
        return None, results.finished_loads or None

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        results = super().get_transfer_results(finished_req_ids)  # calls `get_finished`
        results.failed_recving = self._failed_loads
        self._failed_loads = set()
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        bad_blocks = self._bad_blocks
        self._bad_blocks = set()
        return bad_blocks

    def build_connector_worker_meta(self) -> KVConnectorWorkerMetadata | None:
        message = self._message
        self._message = None
        return message

    def _add_to_message(self, results: StepResults) -> None:
        """Add results to the message for the scheduler side.

        A poll between steps asks for the message only if a load has ended, so the message may hold several results.
        """
        news = LedgerWorkerMetadata.of(
            reports=results.reports,
            copied=results.copied,
            dead_kinds=self.rank_side.dead_kinds(),
            abandoned=results.abandoned,
            load_seconds=results.load_seconds,
            samples=results.samples,
            nan_blocks=results.nan_blocks,
            problems=self.rank_side.new_problems(),
            packed_shares=results.packed_shares,
            suspect_saves=results.suspect_saves,
        )
        self._message = news if self._message is None else self._message.aggregate(news)

    # -- what others see ---------------------------------------------------

    def get_kv_connector_stats(self) -> KVConnectorStats | None:
        side = self._sides.scheduler or self._sides.rank or self._sides.without_store
        figures = side.telemetry() if side is not None else None
        if not figures:
            return None
        stats = LedgerStats(figures)
        self._sides.exporter.add(stats)
        return stats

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
        events = None if self._sides.obstacle else self.scheduler_side.observer.events
        return events.take() if events is not None else ()

    # -- end ---------------------------------------------------------------

    def shutdown(self) -> None:
        """End threads and clients, within a time limit. Safe on a half-built object, and when called twice."""
        if sides := getattr(self, "_sides", None):
            sides.close()


check_hooks(MooncakeLedgerConnector)

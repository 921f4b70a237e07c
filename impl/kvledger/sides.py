"""Builds one process's side of the connector from vLLM's configuration, and ends it. `assembly.py` makes the parts."""

import dataclasses
import logging
import os
from typing import TYPE_CHECKING

import torch
from vllm.config import get_current_vllm_config_or_none
from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tensor_model_parallel_rank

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
from kvledger.cache.plan import plan_groups, plan_nothing
from kvledger.cache.ranks import rank_number
from kvledger.cache.shared_heads import share_heads
from kvledger.cache.tables import BlockIds
from kvledger.cache.token_data import without_unsafe_loads
from kvledger.identity import hash_seed
from kvledger.identity.changes import Changes
from kvledger.identity.namespace import build_keys, facts_of_worker
from kvledger.keys import KeySpace
from kvledger.local_store.embedded import EmbeddedStore, ensure_embedded
from kvledger.mooncake.devices import for_current_gpu
from kvledger.mooncake.installed import check_direct, installed_distribution
from kvledger.observe.events import StoreEvents
from kvledger.observe.store_size import capacities
from kvledger.observe.store_watch import watch_store
from kvledger.place import Joined, Place, settings_here
from kvledger.scheduler.side import SchedulerSide
from kvledger.vllm_glue import compat, reach
from kvledger.worker.rank_side import RankSide
from kvledger.worker.selftest import batch_bytes, check_round_trip

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_cache_interface import KVCacheConfig

logger = logging.getLogger("kvledger.connector")  # users know the start lines under this name


class Sides:
    """What one connector holds: either `scheduler` with `changes`, or `rank`.

    Raises:
        ConfigError: a setting, model or parallel layout that cannot work.
        StoreError: the store cannot be reached.
    """

    changes: Changes

    def __init__(
        self, parts: Parts, vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", *, is_scheduler: bool
    ) -> None:
        self.scheduler: SchedulerSide | None = None
        self.rank: RankSide | None = None
        self.lease: EmbeddedStore | None = None
        self._parts, self._vllm_config = parts, vllm_config
        transfer = vllm_config.kv_transfer_config
        settings = settings_here(transfer.kv_connector_extra_config, os.environ)
        idle = moves_nothing(settings, transfer)
        self.settings = settings = without_unsafe_loads(settings, vllm_config)
        self._plan = (plan_nothing if idle else plan_groups)(vllm_config, kv_cache_config)
        self.is_child = self._check_failure_policy()
        self._self_test_bytes = batch_bytes(settings, self._plan.num_ranks)
        if is_scheduler:
            for line in settings.given():
                logger.info("kvledger: %s", line)
        try:
            if settings.embedded_store:  # no store address: the local store, started if nobody has yet
                self.lease = ensure_embedded(settings)
                self.settings = settings.attached_to(self.lease.master_address)
                self._parts = on_embedded(parts, self.lease, settings)
            found_disks = bool(self.lease.info.disk) if self.lease else "disk" in capacities(settings)
            self.settings = dataclasses.replace(self.settings, found_disks=found_disks)
            self.joined = Joined(self.settings.master_server_address, settings.embedded_store, Place.here())
            check_sleep_mode(self.settings, vllm_config, tells=compat.tells_of_sleep())
            core = reach.engine_core() if is_scheduler else None
            self.keys = KeySpace(namespace="none") if idle else self._build_keys(kv_cache_config, core)
            if is_scheduler:
                self._build_scheduler(core)
            else:
                self._build_rank()
        except BaseException:
            self.close()
            raise

    def _check_failure_policy(self) -> bool:
        """Whether this is a rank's child of MultiConnector. vLLM's scheduler then reads the outer configuration.

        Only a rank builds its connectors under that configuration. The ranks start first, so they refuse what is wrong.
        """
        current, own = get_current_vllm_config_or_none(), self._vllm_config.kv_transfer_config
        outer = None if current is None else current.kv_transfer_config
        is_child = outer is not None and outer is not own
        if self.settings.enable_lookup and is_child:
            recompute_failed_loads(own, outer)
        return is_child

    def _build_keys(self, kv_cache_config: "KVCacheConfig", core: object) -> KeySpace:
        self._plan, heads = share_heads(self._plan, self._vllm_config, kv_cache_config, self.settings)
        of_ranks = None if core is None else reach.ask_first_rank(core, facts_of_worker)
        return build_keys(self._vllm_config, kv_cache_config, self._plan, self.settings, heads, of_ranks=of_ranks)

    def _build_scheduler(self, core: object) -> None:
        config = self._vllm_config
        self.scheduler = side = make_scheduler_side(
            self._parts,
            self.settings,
            self._plan,
            self.keys,
            config=config.kv_transfer_config,
            steps_in_flight=config.max_concurrent_batches,
        )
        scheduler = config.scheduler_config
        places = getattr(scheduler, "max_num_active_seqs", None) or scheduler.max_num_seqs
        side.fit_to(config.max_concurrent_batches, places if scheduler.policy == "priority" else None)
        self.changes = Changes(side.adapters, side.epochs, side.observer.faults)
        side.sharing.hash_seed = hash_seed.label(str(config.cache_config.prefix_caching_hash_algo), os.environ)
        if core is not None:
            side.version.follow(core)
            self.changes.started(config)
            reach.on_rank_call(core, self.changes.ranks_called)

    def _build_rank(self) -> None:
        rank = rank_number(
            self._vllm_config.parallel_config,
            stage=get_pp_group().rank_in_group,
            tensor_rank=get_tensor_model_parallel_rank(),
            prefill_rank=get_pcp_group().rank_in_group,
        )
        self.rank = make_rank_side(self._parts, for_current_gpu(self.settings), self._plan, self.keys, rank)

    def bind_manager(self, side: SchedulerSide, manager: "KVCacheManager") -> None:
        """The last step of the scheduler's start: vLLM has made its KV cache manager."""
        meter, observer = side.meter, side.observer
        meter.on = compat.collects_stats(manager)
        if meter.on and observer.store is None:
            observer.count_savings(manager, asks_for_disks=self.settings.has_disks)
            observer.store = watch_store(self.settings, self.lease)
        if manager.block_pool.enable_kv_cache_events:
            observer.events = StoreEvents(manager, self._plan)
        side.blocks.tables = lambda request_id: [*map(BlockIds, manager.get_blocks(request_id).blocks)]

    def register(self, side: RankSide, kv_caches: dict[str, torch.Tensor]) -> None:
        """The last step of a rank's start: vLLM has allocated the KV cache."""
        plan, heads, protocol = self._plan, self.keys.heads, self.settings.protocol
        try:
            stored = stored_layers(plan, kv_caches, heads.per_shard if heads is not None else 1)
            if plan.core_unit:
                check_copies(kv_caches, plan.num_blocks)
            if self.settings.is_direct:
                cumem = self._vllm_config.model_config.enable_cumem_allocator
                for device_type in {tensor.device.type for layers in stored.values() for tensor in layers.values()}:
                    check_allocator(protocol, device_type, cumem=cumem)
                    check_direct(device_type, installed_distribution())
            side.register(stored, plan.num_blocks)
            # Only vLLM 0.35 has `on_kv_cache_ready`. An extensible cache has its final memory here already (contract R-18).
            if self._parts.self_tests and side.threads is not None:
                check_round_trip(side.threads, self._self_test_bytes, protocol)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End threads and clients, within a time limit. Safe on a half-built object, and when called twice."""
        if self.rank is not None:
            self.rank.close()
        if self.scheduler is not None:
            self.scheduler.close()
        if self.lease is not None:
            self.lease.release()
            self.lease = None

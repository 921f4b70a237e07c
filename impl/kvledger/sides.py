"""Starts and ends what a connector has in either process: settings, a store and keys.

`scheduler/build.py` and `worker/build.py` build the two sides from them.
"""

import dataclasses
import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

import torch
import vllm
from vllm.config import get_current_vllm_config_or_none

from kvledger.assembly import Parts
from kvledger.cache.floats import plain_floats
from kvledger.cache.kernel_blocks import check_kernel_blocks, ordered_groups
from kvledger.cache.plan import plan_groups, plan_nothing
from kvledger.cache.shared_heads import share_heads
from kvledger.cache.token_data import without_unsafe_loads
from kvledger.clock import running_time
from kvledger.disk.place import folder_path
from kvledger.identity.namespace import build_keys, facts_of_worker
from kvledger.keys import KeySpace
from kvledger.local_store.attachment import LocalStore, ensure_local_store
from kvledger.local_store.rejoin import rejoining
from kvledger.observe.export.exporter import Exporter
from kvledger.observe.start_lines import StartLines
from kvledger.observe.store_size import capacities, wanted_bytes
from kvledger.scheduler.build import bind_engine, bind_manager, make_scheduler_side
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.config import Settings
from kvledger.settings.place import HostId, Joined, settings_here
from kvledger.settings.releases import check_vllm
from kvledger.settings.secret_file import read_secrets, secret_warnings
from kvledger.settings.transfer_config import check_transfer_config
from kvledger.vllm_glue import compat, reach
from kvledger.worker.build import check_sleep_mode, make_rank_side, register_caches
from kvledger.worker.selftest import batch_bytes, check_round_trip
from kvledger.worker.side import RankSide

if TYPE_CHECKING:
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_cache_interface import KVCacheConfig

logger = logging.getLogger("kvledger.connector")  # users know the start lines under this name

INHERITS = (
    "kvledger: this engine has no disk_dir, so it inherits the local store's disk tier in %s, and may write its KV there. "
    "To use no files, set inherit_disk_dir to false. To keep the disk tier without this warning, name it in disk_dir"
)


class Sides:
    """What one connector holds: either `scheduler` or `rank`.

    Raises:
        ConfigError: a setting, model or parallel layout that cannot work.
        StoreError: the store cannot be reached.
    """

    def __init__(
        self, parts: Parts, vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", *, is_scheduler: bool
    ) -> None:
        self.scheduler: SchedulerSide | None = None
        self.rank: RankSide | None = None
        self.attachment: LocalStore | None = None
        self._parts = parts
        self._vllm_config = vllm_config
        self._kv_cache_config = kv_cache_config
        self._lines = StartLines(_server_id(vllm_config))
        with self._lines.once():
            self._start(parts, vllm_config, kv_cache_config, is_scheduler=is_scheduler)

    def _start(
        self, parts: Parts, vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", *, is_scheduler: bool
    ) -> None:
        check_vllm(vllm.__version__)
        transfer = vllm_config.kv_transfer_config
        settings = settings_here(transfer.kv_connector_extra_config, os.environ)
        self._secrets = read_secrets(settings)  # a bad file shall not start a store first
        idle = moves_nothing(settings, transfer)
        self.settings = settings = without_unsafe_loads(settings, vllm_config)
        make_plan = plan_nothing if idle else plan_groups
        self._plan = make_plan(vllm_config, kv_cache_config)
        self.is_child = self._check_outer_config()
        self._self_test_bytes = batch_bytes(settings, self._plan.num_ranks)
        if is_scheduler:
            for line in settings.given():
                logger.info("kvledger: %s", line)
            for line in secret_warnings(settings.secret_file):
                logger.warning("kvledger: %s", line)
        self.exporter = Exporter(vllm_config, settings)
        try:
            if settings.uses_local_store:  # no store address: the local store, started if nobody has yet
                self.attachment = ensure_local_store(settings)
                attached = settings.attached_to(self.attachment.master_address)
                self.settings = dataclasses.replace(attached, start_without_store=False)
                connect = rejoining(parts.connect_store, self.attachment, settings)
                self._parts = dataclasses.replace(parts, connect_store=connect, local_store=self.attachment)
            self.settings = with_disks(self.settings, self.attachment)
            if is_scheduler and self.settings.disk_dir and not settings.disk_dir:
                logger.warning(INHERITS, self.settings.disk_dir)
            self.joined = Joined(self.settings.master_server_address, settings.uses_local_store, HostId.here())
            check_sleep_mode(self.settings, vllm_config, tells=compat.tells_of_sleep())
            engine_core = reach.engine_core() if is_scheduler else None
            self.keys = KeySpace(namespace="none") if idle else self._build_keys(kv_cache_config, engine_core)
            if is_scheduler:
                self._size_store(settings)
                self._build_scheduler(engine_core)
            else:
                self._build_rank()
        except BaseException:
            self.close()
            raise

    def _check_outer_config(self) -> bool:
        """Whether this is a rank's child of MultiConnector. vLLM's scheduler then reads the outer configuration.

        Only a rank builds its connectors under that configuration. The ranks start first, so they refuse what is wrong.
        """
        current, own = get_current_vllm_config_or_none(), self._vllm_config.kv_transfer_config
        outer = None if current is None else current.kv_transfer_config
        if outer is None or outer is own:
            return False
        for warning in check_transfer_config(vars(outer), self.settings, vllm.__version__):
            logger.warning("kvledger: %s", warning)
        return True

    def _build_keys(self, kv_cache_config: "KVCacheConfig", engine_core: object) -> KeySpace:
        if not self.settings.store_copies_once:
            self._plan = self._plan.with_replicas(1)
        self._plan, heads = share_heads(self._plan, self._vllm_config, kv_cache_config, self.settings)
        of_ranks = None if engine_core is None else reach.ask_first_rank(engine_core, facts_of_worker)
        return build_keys(
            self._vllm_config,
            kv_cache_config,
            self._plan,
            self.settings,
            heads,
            of_ranks=of_ranks,
            secrets=self._secrets,
        )

    def _size_store(self, given: Settings) -> None:
        """Only the scheduler does this. It starts last, so the ranks have taken their memory, and the cache has its size."""
        if self.attachment is None or not given.has_auto_size:
            return
        self.attachment.grow_towards(wanted_bytes(self._plan), given)
        sized = dataclasses.replace(given, global_segment_size=self.attachment.segment_bytes)
        self.settings = dataclasses.replace(self.settings, max_kept_bytes=sized.kept_bytes)

    def _build_scheduler(self, engine_core: object) -> None:
        parts = self._parts
        self.scheduler = make_scheduler_side(
            self._vllm_config,
            self.settings,
            self._plan,
            self.keys,
            side_class=parts.scheduler_side,
            connect=parts.connect_store,
            clock=parts.clock or running_time,
            attachment=parts.local_store,
        )
        self.scheduler.hears_of_outputs = True
        bind_engine(self.scheduler, self._vllm_config, engine_core)

    def _build_rank(self) -> None:
        parts = self._parts
        self.rank = make_rank_side(
            self._vllm_config,
            self.settings,
            self._plan,
            self.keys,
            connect=parts.connect_store,
            clock=parts.clock,
            record_fence=parts.record_fence,
            attachment=parts.local_store,
            self_tests=parts.self_tests,
        )

    @property
    def replicas(self) -> tuple[int, ...]:
        """For each stored cache group, how many ranks count as copies."""
        return tuple(group.replicas for group in self._plan.groups)

    def bind_manager(self, side: SchedulerSide, manager: "KVCacheManager") -> None:
        bind_manager(side, manager, self.settings, self._plan, self.attachment)
        if side.meter.on:
            self.exporter.start(side.observer.faults)

    def register(self, side: RankSide, kv_caches: dict[str, torch.Tensor]) -> None:
        try:
            if self._plan.groups:
                ordered = ordered_groups(self._kv_cache_config, self.keys.heads, self.settings)
                check_kernel_blocks(ordered, kv_caches, self._plan.num_blocks)
            floats = plain_floats(self._vllm_config, self._kv_cache_config) if self._plan.groups else {}
            with self._lines.once():
                register_caches(side, kv_caches, self._vllm_config, self.settings, self._plan, self.keys, floats)
                # Only vLLM 0.35 has `on_kv_cache_ready`. An extensible cache has its final memory here already (contract R-18).
                if self._parts.self_tests and side.threads is not None and side.reaches_store():
                    check_round_trip(side.threads, self._self_test_bytes, self.settings.protocol)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End threads and clients, within a time limit. Safe on a half-built object, and when called twice."""
        self._lines.close()
        self.exporter.close()
        if self.rank is not None:
            self.rank.close()
        if self.scheduler is not None:
            self.scheduler.close()
        if self.attachment is not None:
            self.attachment.release()
            self.attachment = None


def _server_id(vllm_config: "VllmConfig") -> str:
    """Neither id is enough: users may repeat an engine_id, and copies of a configuration have the same instance_id."""
    engine_id = str(vllm_config.kv_transfer_config.engine_id)
    without_dp_rank = engine_id.partition("_dp")[0]
    return f"{vllm_config.instance_id} {without_dp_rank}"


def with_disks(settings: Settings, attachment: LocalStore | None) -> Settings:
    """Add what the store says of its disk. An engine without its own `disk_dir` inherits the local store's folder."""
    if attachment is None:
        return dataclasses.replace(settings, found_disks="disk" in capacities(settings))
    info = attachment.info
    if settings.disk_dir is None:
        is_same = settings.inherit_disk_dir
    else:
        is_same = folder_path(settings.disk_dir).resolve() == Path(info.disk)
    if not info.disk or not is_same:
        return dataclasses.replace(settings, found_disks=info.ssd_tier)
    if info.ssd_tier:
        # A running store of 0.3.0 has that tier in `disk_dir`, and files beside it would take the room twice.
        return dataclasses.replace(settings, found_disks=True, disk_dir=None)
    return dataclasses.replace(settings, disk_dir=info.disk, inherited_disk_size=info.disk_bytes or None)


def moves_nothing(settings: Settings, config: "KVTransferConfig") -> bool:
    """Whether the engine only gives memory to the store: a consumer that neither looks for prefixes nor writes back."""
    return config.kv_role == "kv_consumer" and not settings.enable_lookup and not settings.save_decode_cache

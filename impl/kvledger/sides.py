"""Starts and stops a connector, in the scheduler or in a rank: it reads the settings, finds the store, and makes the keys.

`scheduler/build.py` and `worker/build.py` then build the side. The ranks start first. The scheduler asks them
what they have found, and decides for the whole engine: which namespace it has, or that it serves without the store.
"""

import gc
import itertools
import logging
import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
import vllm
from vllm.config import get_current_vllm_config_or_none

from kvledger import model_names
from kvledger.assembly import Parts
from kvledger.cache.floats import plain_floats
from kvledger.cache.kernel_blocks import check_kernel_blocks, ordered_groups
from kvledger.cache.plan import plan_groups, plan_nothing
from kvledger.cache.shared_heads import give_up_sharing, share_heads
from kvledger.cache.token_data import allows_loads
from kvledger.errors import UnsupportedError
from kvledger.identity.agreement import agreed_facts
from kvledger.identity.foreign_code import code_facts
from kvledger.identity.formats import has_bf16_kv
from kvledger.identity.model import override_facts
from kvledger.identity.namespace import build_keys, engine_facts
from kvledger.identity.ranks import Ranks
from kvledger.keys import ENCRYPTED, PACKED, Heads, KeySpace, fingerprint
from kvledger.local_store.attachment import LocalStore, ensure_local_store
from kvledger.local_store.first_conversion import convert_once
from kvledger.local_store.rejoin import rejoining
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.metadata import RankHandshake
from kvledger.mooncake.host.addresses import master_identity
from kvledger.observe import state
from kvledger.observe.events import StoreEvents
from kvledger.observe.export.exporter import Exporter
from kvledger.observe.start_lines import StartLines
from kvledger.observe.store_size import capacities, wanted_bytes
from kvledger.observe.store_watch import has_metrics, watch_store
from kvledger.protocol import Result
from kvledger.refusals import check_hits_are_right
from kvledger.runtime.clock import running_time
from kvledger.runtime.faults import Faults
from kvledger.scheduler.build import make_scheduler_side
from kvledger.scheduler.side import SchedulerSide
from kvledger.settings.place import HostId, Joined, check_one_store, check_store_is_here, settings_here
from kvledger.settings.releases import check_vllm
from kvledger.settings.secret_file import check_can_encrypt, check_secret_is_chosen, permission_warnings, read_secrets
from kvledger.settings.storage import Storage
from kvledger.settings.transfer_config import check_transfer_config, moves_nothing
from kvledger.vllm_glue import compat, reach
from kvledger.vllm_glue.engine import Engine, Facts
from kvledger.vllm_glue.idle_reports import IdleReports
from kvledger.without_store import WithoutStore, check_not_required
from kvledger.worker.build import check_sleep_mode, make_rank_side, register_caches
from kvledger.worker.memory.head_layouts import InseparableHeadsError
from kvledger.worker.memory.packing import can_pack
from kvledger.worker.selftest import batch_bytes, check_round_trip
from kvledger.worker.side import RankSide

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_cache_interface import KVCacheConfig

logger = logging.getLogger(__name__)

INHERITS = (
    "kvledger: this engine has no disk_dir, so it inherits the local store's disk tier in %s, and may write its KV there. "
    "To use no files, set inherit_disk_dir to false. To keep the disk tier without this warning, name it in disk_dir"
)
RANK_CALL_LIMIT_S = 1800.0
"""A rank that gets new keys joins the store again, and may have to allocate a large segment."""

_OPEN: "weakref.WeakValueDictionary[tuple[object, int], Sides]" = weakref.WeakValueDictionary()
"""The connectors of this process, by their owner and their number.

A MultiConnector may have several children of kvledger. Each process builds them in the same order, and so numbers them alike.
"""


def _rank_id(vllm_config: "VllmConfig") -> tuple[str, int]:
    return vllm_config.instance_id, vllm_config.parallel_config.rank


def call_rank(worker: Any, number: int, method: str, *arguments: object) -> tuple[object, UnsupportedError | None]:
    """Call a method of a rank's `Sides` for the scheduler. This runs in the rank, and returns the result and the rank's obstacle.

    vLLM's handshake cannot do this job: it comes too late, goes only one way, and MultiConnector swallows it.
    """
    sides = _OPEN.get((_rank_id(worker.vllm_config), number))
    if sides is None:
        return None, None
    result = getattr(sides, method)(*arguments)
    return result, sides.obstacle


class Sides:
    """Builds and owns the one side that a connector has in this process: `scheduler` or `rank`.

    If kvledger cannot store the model's KV, both are None, `obstacle` says why, and the engine serves without the
    store.

    Raises:
        ConfigError: a setting that cannot work, or a set-up that would give wrong output.
        StoreError: the store cannot be reached.
    """

    def __init__(
        self, parts: Parts, vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", *, is_scheduler: bool
    ) -> None:
        self.scheduler: SchedulerSide | None = None
        self.rank: RankSide | None = None
        self.attachment: LocalStore | None = None
        self.obstacle: UnsupportedError | None = None
        """Why the engine serves without the store."""
        self.without_store: WithoutStore | None = None
        """In the scheduler of such an engine: what it tells its operator."""
        self._self_test = Result.DONE
        self._idle_reports: IdleReports | None = None
        self._parts = parts
        self._connect = parts.connect_store
        self._vllm_config = vllm_config
        self._kv_cache_config = kv_cache_config
        self._is_scheduler = is_scheduler
        core = reach.engine_core() if is_scheduler else None
        self.engine = Engine(Facts.of(vllm_config), core) if is_scheduler else Engine()
        self._facts: dict[str, Any] = {}
        self._heads: Heads | None = None
        self._kv_caches: dict[str, torch.Tensor] | None = None
        self._lines = StartLines(_server_id(vllm_config))
        with self._lines.once():
            self._read_settings()
            owner = (vllm_config.instance_id, id(core)) if is_scheduler else _rank_id(vllm_config)
            self._number = next(number for number in itertools.count() if (owner, number) not in _OPEN)
            self._address = owner, self._number
            _OPEN[self._address] = self
            with self._starting():
                self._start()

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Guard a step of the start. After an obstacle, the engine serves without the store. Any other error ends the connector."""
        try:
            try:
                yield
            except UnsupportedError as obstacle:
                self.leave_store(obstacle)
        except BaseException:
            self.close()
            raise

    def _read_settings(self) -> None:
        check_vllm(vllm.__version__)
        transfer = self._vllm_config.kv_transfer_config
        self.settings = settings = settings_here(transfer.kv_connector_extra_config, os.environ)
        self._moves_nothing = moves_nothing(settings, transfer)
        self._needs_no_secret = self._moves_nothing or self._parts.has_own_client
        if not self._needs_no_secret:
            check_secret_is_chosen(settings)
        check_can_encrypt(settings, only_with_file=self._needs_no_secret)  # a bad file shall not start a store first
        self._secrets = read_secrets(settings)
        self.loads = settings.enable_lookup and allows_loads(self._vllm_config)
        self.is_child = self._check_outer_config()
        if self._is_scheduler:
            for line in settings.given():
                logger.info("kvledger: %s", line)
            for line in permission_warnings(settings.named_secret_file):
                logger.warning("kvledger: %s", line)
        self.exporter = Exporter(self._vllm_config, settings)

    def _start(self) -> None:
        """Plan what to save, find the store, and build the side.

        Most obstacles show before the store is needed, so an engine with an obstacle usually starts no local store.
        """
        vllm_config, settings = self._vllm_config, self.settings
        check_store_is_here(vllm_config.kv_transfer_config.kv_connector_extra_config, settings)
        if self._moves_nothing:
            self._plan = plan_nothing(vllm_config, self._kv_cache_config)
        else:
            check_hits_are_right(vllm_config)
            self._plan = plan_groups(vllm_config, self._kv_cache_config)
        self._facts = self._find_facts()
        self._self_test_bytes = batch_bytes(settings, self._plan.num_ranks)
        self.storage = self._find_storage()
        if settings.store_secret_file is not None or not self._needs_no_secret:
            self.storage = with_store_secrets(self.storage, self.attachment)
        self.joined = Joined(self.storage.master, self.storage.is_local, HostId.here())
        check_sleep_mode(vllm_config, is_direct=self.storage.is_direct, tells=compat.tells_of_sleep())
        if not self._moves_nothing:
            self._unshared = self._plan if settings.store_copies_once else self._plan.with_replicas(1)
            self._plan, self._heads = share_heads(self._unshared, vllm_config, self._kv_cache_config, settings)
            if self._heads is not None and any(heads != self._heads for (heads,) in self._ask_ranks("report_heads")):
                self._stop_sharing("some ranks have layers whose heads they cannot share")
        self.keys = self._build_keys()
        if self._is_scheduler:
            self._plan = replace(self._plan, packs=self._expects_packing())
            self.check_ranks(self._ask_ranks("adopt", self._facts, self._heads))
            if self.attachment is not None and settings.has_auto_size:
                # Only the scheduler grows the store. It starts last, so the ranks have their memory, and the cache its size.
                self.attachment.grow_towards(wanted_bytes(self._plan), settings)
            if self.attachment is not None and self.storage.store_secrets and not self._moves_nothing:
                convert_once(self.attachment, self.storage)
            self._build_scheduler()
            if not self._moves_nothing and not self._parts.has_own_client:
                model_names.leave(str(vllm_config.model_config.served_model_name), self.storage, self.keys)
        else:
            self.rank = self._make_rank()

    def _find_facts(self) -> dict[str, Any]:
        """The facts that make the namespace. The scheduler takes them from its ranks.

        A scheduler without vLLM's engine cannot ask its ranks. It then reads its own configuration, as a rank does.
        """
        by_rank = self._ask_ranks("report")
        if self._moves_nothing:
            return {}
        if not by_rank or not all(by_rank):  # a rank without facts has other settings, as `check_ranks` will find
            return engine_facts(self._vllm_config, self.settings)
        model = self._vllm_config.model_config
        facts = agreed_facts(by_rank, {} if callable(model.hf_overrides) else override_facts(model, self.settings))
        return facts | code_facts(Ranks(self.engine).foreign_code(), self.settings.weights_version)

    def _find_storage(self) -> Storage:
        """Attach to the local store, which is started if nobody has yet, or ask the user's master what it has."""
        settings = self.settings
        if not settings.uses_local_store:
            has_ssd_tier = "disk" in capacities(Storage.at_master(settings))
            storage = Storage.at_master(settings, has_ssd_tier=has_ssd_tier, may_load=self.loads)
            return replace(storage, identity=master_identity(str(storage.master))) if self._is_scheduler else storage
        self.attachment = ensure_local_store(settings)
        self._connect = rejoining(self._connect, self.attachment)
        storage = self.attachment.storage(settings, may_load=self.loads)
        if self._is_scheduler and storage.disk_dir and not settings.disk_dir:
            logger.warning(INHERITS, storage.disk_dir)
        return replace(storage, identity=f"{HostId.here().network} {os.geteuid()} {self.attachment.directory}")

    # -- the scheduler and its ranks ---------------------------------------

    def _ask_ranks(self, method: str, *arguments: object) -> list[Any]:
        """What this method returns in each rank. Empty in a rank, and without vLLM's engine. Raises a rank's obstacle."""
        if not self.engine.has_core:
            return []
        answers = self.engine.ask_ranks(call_rank, (self._number, method, *arguments), RANK_CALL_LIMIT_S)
        for _, obstacle in answers:
            if obstacle is not None and self.obstacle is None:
                raise obstacle
        return [result for result, _ in answers if result is not None]

    def report(self) -> dict[str, Any]:
        """In a rank: its `engine_facts`."""
        return self._facts

    def report_heads(self) -> tuple[Heads | None]:
        """In a rank: how it shares with other tensor parallel sizes. A bare None would count as no answer."""
        return (self._heads,)

    def adopt(self, facts: dict[str, Any], heads: Heads | None) -> RankHandshake:
        """In a rank: use the facts of the whole engine, and share heads only if the whole engine does."""
        if self.rank is not None and self._facts and facts:
            is_outdated = fingerprint(facts) != fingerprint(self._facts)
            self._facts = facts
            if heads is None and self._heads is not None:
                self._stop_sharing("another rank, or the scheduler, cannot share")
                is_outdated = True
            if is_outdated:
                self._rebuild_rank()
        return self.handshake()

    def _stop_sharing(self, obstacle: str) -> None:
        give_up_sharing(self.settings, obstacle)
        self._plan, self._heads = self._unshared, None

    def _rebuild_rank(self) -> None:
        """Replace the rank's side, whose threads have the old keys."""
        if self.rank is not None:
            self.rank.close()
        self.rank = None
        gc.collect()  # the closed side's staging memory is in reference cycles
        with self._lines.once():
            self.keys = self._build_keys()
            self.rank = self._make_rank()
        if self._kv_caches is not None:
            with torch.inference_mode():  # vLLM may have allocated the cache in this mode
                self.register(self.rank, self._kv_caches)

    def after_start(self) -> tuple[int, frozenset[state.Problem], Result] | None:
        """In a rank: its number, its problems, and the result of its self-test."""
        return None if self.rank is None else (self.rank.parts.rank, self.rank.problems(), self._self_test)

    def handshake(self) -> RankHandshake:
        return RankHandshake(self.joined, self.keys.agreement, self.replicas)

    def check_ranks(self, ranks: Sequence[RankHandshake]) -> None:
        """In the scheduler: raise if a rank has other secrets, another store, another namespace or other replicas.

        Wrong settings are reported first, because they also give another namespace.
        """
        for rank in ranks:
            rank.check_secrets(self.keys.agreement, "secret_file" if self._secrets else "store_secret")
        check_one_store(self.joined, [rank.joined for rank in ranks])
        for rank in ranks:
            rank.check_namespace(self.keys.agreement)
            rank.check_replicas(self.replicas)

    def leave_store(self, obstacle: UnsupportedError) -> None:
        """Serve without the store, unless `require_store` forbids that. The scheduler tells its ranks and its operator."""
        check_not_required(self.settings, obstacle)
        # The traceback's frames would keep the engine alive.
        self.obstacle = UnsupportedError(obstacle.field, obstacle.value, obstacle.remedy, obstacle.source)
        self._close_store()
        self.rank = self.scheduler = None
        if self._is_scheduler:
            self._ask_ranks("leave_store", self.obstacle)
            self.without_store = WithoutStore(self.obstacle)

    # -- the parts ---------------------------------------------------------

    def _check_outer_config(self) -> bool:
        """Whether this is a rank's child of MultiConnector. vLLM's scheduler then reads the outer configuration.

        Only a rank builds its connectors under that configuration. The ranks start first, so they refuse what is wrong.
        """
        current, own = get_current_vllm_config_or_none(), self._vllm_config.kv_transfer_config
        outer = None if current is None else current.kv_transfer_config
        if outer is None or outer is own:
            return False
        for warning in check_transfer_config(vars(outer), vllm.__version__, loads=self.loads):
            logger.warning("kvledger: %s", warning)
        return True

    def _expects_packing(self) -> bool:
        """Only estimates of sizes depend on this. They assume that the ranks have this host's kind of processor."""
        if self.keys.format not in (PACKED, ENCRYPTED) or self.settings.compression == "off":
            return False
        return has_bf16_kv(self._vllm_config, self._facts["cache"]["formats"]) and can_pack(self._plan.shard_bytes)

    def _build_keys(self) -> KeySpace:
        if self._moves_nothing:
            return KeySpace(namespace="none")
        return build_keys(
            self._vllm_config,
            self._kv_cache_config,
            self._plan,
            self.storage,
            self._heads,
            of_ranks=self._facts,
            secrets=self._secrets,
        )

    def _build_scheduler(self) -> None:
        with ExitStack() as if_failed:
            self.scheduler = make_scheduler_side(
                self._vllm_config,
                self.storage,
                self._plan,
                self.keys,
                engine=self.engine,
                if_failed=if_failed,
                side_class=self._parts.scheduler_side,
                connect=self._connect,
                clock=self._parts.clock or running_time,
                attachment=self.attachment,
            )
            if_failed.pop_all()
        self._collect_start_problems(self.scheduler)

    def _collect_start_problems(self, side: SchedulerSide) -> None:
        # A rank tells of its late join only with its first report. The lookups know of theirs in an idle engine, too.
        known_better = {state.NOT_JOINED} if self.loads else set()
        for rank, problems, self_test in self._ask_ranks("after_start"):
            side.heard_problems.last_save = max(side.heard_problems.last_save, self_test)
            side.heard_problems.of_ranks[rank] = problems - known_better
        if self.settings.enable_lookup and not self.loads:
            side.heard_problems.lasting.add(state.LOADS_OFF)

    def _make_rank(self) -> RankSide:
        parts = self._parts
        return make_rank_side(
            self._vllm_config,
            self.storage,
            self._plan,
            self.keys,
            connect=self._connect,
            clock=parts.clock,
            record_fence=parts.record_fence,
            attachment=self.attachment,
            self_tests=parts.self_tests,
        )

    @property
    def replicas(self) -> tuple[int, ...]:
        """For each stored cache group, how many ranks hold identical KV."""
        return tuple(group.replicas for group in self._plan.groups)

    def end_start(self, manager: "KVCacheManager") -> None:
        """The scheduler's last step at start. Only vLLM's cache manager tells whether anybody reads statistics and KV events."""
        side = self.scheduler
        if side is not None:
            self._observe_cache(side, manager)
            with self._lines.once():
                _say_state(side)
        if compat.collects_stats(manager):
            self.exporter.start(side.observer.faults if side is not None else Faults("scheduler"))
            if self._idle_reports is None:
                self._idle_reports = self.engine.report_while_idle(self._last_event)

    def _last_event(self) -> object:
        side = self.scheduler
        return side is not None and (side.confirmed.marks.last_step, side.cache_problems())

    def _observe_cache(self, side: SchedulerSide, manager: "KVCacheManager") -> None:
        observer, settings = side.observer, self.settings
        side.meter.on = compat.collects_stats(manager)
        if side.meter.on and observer.store is None:
            usages = {one.tier.name: one.tier.figures for one in side.tiers if one.tier.is_disk}
            store = watch_store(self.storage, self.attachment, usages)
            observer.collect_stats(manager, store, asks_for_disks=self.storage.has_ssd_tier)
        elif observer.store is None and not self.storage.is_local and has_metrics(self.storage):
            observer.store = watch_store(self.storage, None)  # the option `disk` depends on the master's tiers
        if manager.block_pool.enable_kv_cache_events:
            observer.events = StoreEvents(manager, self._plan, local=settings.local_kv_events)

    def register(self, side: RankSide, kv_caches: dict[str, torch.Tensor]) -> None:
        self._kv_caches = kv_caches
        with self._starting():
            if self._plan.groups:
                ordered = ordered_groups(self._kv_cache_config, self.keys.heads, self.settings)
                check_kernel_blocks(ordered, kv_caches, self._plan.num_blocks)
            floats = plain_floats(self._vllm_config, self._kv_cache_config) if self._plan.groups else {}
            try:
                with self._lines.once():
                    register_caches(side, kv_caches, self._vllm_config, self._plan, floats)
            except InseparableHeadsError as error:
                self._stop_sharing(f"{error.field} has the form {error.value}: {error.remedy}")
                self._rebuild_rank()
                return
            with self._lines.once():
                # Only vLLM 0.35 has `on_kv_cache_ready`. An extensible cache has its final memory here already (contract R-18).
                if self._parts.self_tests and side.threads is not None and side.reaches_store():
                    check_round_trip(side.threads, self._self_test_bytes, self.settings.protocol, note=self._note_test)

    def _note_test(self, result: Result) -> None:
        self._self_test = result

    def close(self) -> None:
        """End threads and clients, within a time limit. Safe on a half-built object, and when called twice."""
        self._lines.close()
        if self._idle_reports is not None:
            self._idle_reports.close()
        self.exporter.close()
        self._close_store()
        if _OPEN.get(self._address) is self:
            del _OPEN[self._address]

    def _close_store(self) -> None:
        self._kv_caches = None
        if self.rank is not None:
            self.rank.close()
        if self.scheduler is not None:
            self.scheduler.close()
        if self.attachment is not None:
            self.attachment.release()
            self.attachment = None


def _say_state(side: SchedulerSide) -> None:
    """Log the last line of the start, which says whether the cache works."""
    if problems := side.cache_problems():
        logger.warning("kvledger: the cache is %s. The store %s", state.describe(problems), side.store_size_text)
    else:
        logger.info("kvledger: the store is ready, and %s", side.store_size_text)


def _server_id(vllm_config: "VllmConfig") -> str:
    """Neither id is enough: users may repeat an engine_id, and copies of a configuration have the same instance_id."""
    engine_id = str(vllm_config.kv_transfer_config.engine_id)
    without_dp_rank = engine_id.partition("_dp")[0]
    return f"{vllm_config.instance_id} {without_dp_rank}"

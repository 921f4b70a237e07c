"""Keeps every module and every top-level name of earlier releases importable. Each use gives a DeprecationWarning.

All of these names are internal (docs/api.md). A name that has moved leads to today's code, with today's arguments.
"""

import importlib
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import NoReturn

from kvledger.errors import KvledgerError

REMOVED = ""
"""Nothing does this job any more. The name can be imported, and a call raises KvledgerError."""

# "old module": "new module"                        both names give the same module
# "old module:Name OtherName": "new module"         these names have moved, or are REMOVED
# "old module:Name": "new module:NewName"           this name has changed
MOVED = {
    "background": "runtime.background",
    "clock": "runtime.clock",
    "compiled": "runtime.compiled",
    "faults": "runtime.faults",
    "health": "runtime.health",
    "silence": "runtime.silence",
    "syscalls": "runtime.syscalls",
    "times": "runtime.times",
    "work_queue": "runtime.work_queue",
    "assembly:BREAKER_OPEN_MAX_S": "_legacy",
    "assembly:make_ledger make_recorder make_scheduler_side": "scheduler.build",
    "assembly:make_lookups": REMOVED,
    "assembly:check_allocator check_sleep_mode make_placement make_rank_side share_memory": "worker.build",
    "assembly:check_sync_loads make_breaker": REMOVED,
    "assembly:OLD_STORE_SHARE": "_legacy",
    "assembly:join_old_store": REMOVED,
    "assembly:may_load": "_legacy",
    "assembly:pin_budget recompute_failed_loads say_compression": "scheduler.build",
    "assembly:moves_nothing": "refusals",
    "assembly:on_embedded": "_legacy",
    "cache.layout_choice:layout_in_namespace": REMOVED,
    "cache.tables:BlockIds": REMOVED,
    "cli.app:WIDEST": REMOVED,
    "cli.app:store": "cli.store",
    "cli.doctor:ENOUGH_LOCKED_BYTES": "mooncake.host.transport",
    "cli.doctor:RDMA_DEVICES SUPPORTED_VLLM": REMOVED,
    "cli.doctor:kept": "cli.doctor:round_trip",
    "cli.gauges:ROWS": REMOVED,
    "cli.probe:STALE_S": "runtime.times:STATUS_STALE_S",
    "cli.store:register": REMOVED,
    "config": "settings.config",
    "config:CONFIG_PATH_VARIABLE ENVIRONMENT_PREFIX MOONCAKE_VARIABLES load_settings": "settings.loading",
    "config_values": "settings.config_values",
    "config_values:EnvironmentText": REMOVED,
    "drafts": "cache.drafts",
    "drafts:WithNextTokens": "identity.names:with_next_tokens",
    "drafts:tokens_ahead": REMOVED,
    "groups:Group GroupPlan": "cache.groups",
    "groups:PLACE_BYTES stored_layers": "cache.layers",
    "groups:layer_specs": REMOVED,
    "groups:plan_groups plan_nothing": "cache.plan",
    "heads": "cache.shared_heads",
    "identity.changes:Changes": "scheduler.weights:Weights",
    "identity.changes:WEIGHT_CALLS": "identity.rank_calls",
    "identity.front_end": "identity.media",
    "identity.kept": "identity.digest_cache",
    "identity.model:state_of_weights": REMOVED,
    "identity.namespace:facts_of_worker": "_legacy",
    "identity.names:Salted tail_names": REMOVED,
    "identity.names:WithNextTokens": "identity.names:with_next_tokens",
    "keys:FORMAT": "_legacy",
    "local_store.daemon:FIRST_LEASE_S": "local_store.socket_server:FIRST_ENGINE_S",
    "local_store.daemon:MASTER_END_TIMEOUT_S MASTER_START_TIMEOUT_S RESIZE_TIMEOUT_S": "runtime.times",
    "local_store.daemon:EVICTION_FLAGS master_command": "local_store.master",
    "local_store.daemon:STARTER_TIMEOUT_S": "local_store.socket_server",
    "local_store.embedded": "local_store.attachment",
    "local_store.embedded:END_TIMEOUT_S": "runtime.times:STOP_TIMEOUT_S",
    "local_store.embedded:EmbeddedStore": "local_store.attachment:LocalStore",
    "local_store.embedded:RESIZE_TIMEOUT_S START_TIMEOUT_S": "runtime.times",
    "local_store.embedded:ensure_embedded": "local_store.attachment:ensure_local_store",
    "local_store.embedded:find_embedded": "local_store.attachment:find_local_store",
    "local_store.embedded:inherit_lease": "local_store.attachment:inherit_attachment",
    "local_store.embedded:keep_alive": "local_store.attachment:renew_linger",
    "local_store.embedded:resize_embedded": "local_store.attachment:resize_local_store",
    "local_store.embedded:running_embedded": "local_store.attachment:running_local_store",
    "local_store.embedded:show_embedded": "local_store.attachment:show_local_store",
    "local_store.embedded:HTTP_TIMEOUT_S": "mooncake.master_http:TIMEOUT_S",
    "local_store.embedded:LAUNCH_TIMEOUT_S": "local_store.launch",
    "local_store.lease": "local_store.attachment",
    "local_store.lease_socket": "local_store.daemon_socket",
    "local_store.memory_server:END_TIMEOUT_S": "runtime.times:PUTS_END_TIMEOUT_S",
    "local_store.owners:embedded_owners": "local_store.owners:local_store_owners",
    "local_store.rejoin:RejoiningClient": "mooncake.reconnecting:ReconnectingClient",
    "local_store.rejoin:CLOSE_TIMEOUT_S": "runtime.times:REJOIN_CLOSE_TIMEOUT_S",
    "lookup.hits": "scheduler.lookup.hits",
    "lookup.loads_in_flight": "scheduler.lookup.loads_in_flight",
    "lookup.loads_in_flight:Load": "scheduler.lookup.loads_in_flight:LoadInFlight",
    "lookup.old_hits:CAPACITY OldHits": "_legacy",
    "lookup.old_hits:LOG_EVERY_S": "scheduler.lookup.stored_again",
    "lookup.other_writers": "scheduler.lookup.other_writers",
    "lookup.other_writers:Stretch": "scheduler.lookup.other_writers:KeyQuery",
    "lookup.other_writers:needed_by_writer other_writers": "_legacy",
    "lookup.pace:WARN_AFTER_S FRESH_S KEPT ENOUGH Pace Stopwatch Way": REMOVED,
    "lookup.questions": "scheduler.lookup.questions",
    "lookup.rechecks": "scheduler.lookup.rechecks",
    "lookup.request_lookups": "scheduler.lookup.request_lookups",
    "lookup.request_lookups:Asked": "scheduler.lookup.hit_state:PendingLookup",
    "lookup.service": "scheduler.lookup.service",
    "lookup.service:Parts": "scheduler.lookup.service:LookupBatch",
    "lookup.service:RESTARTS": "runtime.background",
    "lookup.stored_again": "scheduler.lookup.stored_again",
    "lookup.tiers": "scheduler.lookup.tiers",
    "lookup.tiers:tokens_on_disk": REMOVED,
    "memory": "mooncake.host.memory",
    "metadata:RankStore": "metadata:RankHandshake",
    "mooncake.addresses": "mooncake.host.addresses",
    "mooncake.client:CONNECT_TIMEOUT_S REFRESH": "mooncake.native_setup",
    "mooncake.client:EXIT_TIMEOUT_S": "runtime.times",
    "mooncake.client:MooncakeClient one_per_key prefix_pattern": "mooncake.native",
    "mooncake.client:check_master local_address_towards master_answers split_address": "mooncake.host.addresses",
    "disk.folder": "disk.tier",
    "disk.folder:Folder": "disk.tier:DiskTier",
    "disk.folder:NewFile": "tier:Stored",
    "mooncake.codes:IN_OLD_STORE MEANING STORED": "_legacy",
    "mooncake.old_store:OldStore": REMOVED,
    "mooncake.old_store:Question": "mooncake.reconnecting",
    "mooncake.old_store:TRIAL_OBJECTS UNAVAILABLE": "_legacy",
    "mooncake.two_stores:TwoStoreLookups TwoStores": REMOVED,
    "mooncake.daemon": "local_store.daemon",
    "mooncake.daemon:free_ports": "local_store.ports",
    "mooncake.daemon:try_lock": REMOVED,
    "mooncake.daemon:DaemonInfo": "local_store.daemon_socket",
    "mooncake.devices": "mooncake.host.devices",
    "mooncake.earlier_daemon": "local_store.earlier_daemon",
    "mooncake.embedded": "local_store.attachment",
    "mooncake.embedded:LEASE_TIMEOUT_S LOCK_TIMEOUT_S runtime_directory": REMOVED,
    "mooncake.faults": "runtime.faults",
    "mooncake.faults:answer_name": "mooncake.answers",
    "mooncake.installed": "mooncake.host.installed",
    "mooncake.installed:MINIMUM_VERSION": "_legacy",
    "mooncake.lease_socket": "local_store.daemon_socket",
    "mooncake.master_http:read_lines": REMOVED,
    "mooncake.master_metrics:MAX_BYTES": "mooncake.master_http",
    "mooncake.owners": "local_store.owners",
    "mooncake.ports": "local_store.ports",
    "mooncake.rejoin": "local_store.rejoin",
    "mooncake.selftest:TIMEOUT_S": "runtime.times:SELF_TEST_TIMEOUT_S",
    "mooncake.transport": "mooncake.host.transport",
    "namespace": "identity.namespace",
    "observe.actions:Actions Names Progress": REMOVED,
    "observe.faults": "runtime.faults",
    "observe.metrics:FRESH_S": "runtime.times:STORE_READING_FRESH_S",
    "observe.store_watch:EVERY_S": "runtime.times:STORE_READ_EVERY_S",
    "observe.store_watch:KEPT": "observe.store_watch:READINGS",
    "order": "cache.block_order",
    "place": "settings.place",
    "place:Place": "settings.place:HostId",
    "protocol.step": "protocol.jobs",
    "ranks": "cache.ranks",
    "releases": "settings.releases",
    "request_options": "scheduler.request_options",
    "retention.hints": "scheduler.retention.hints",
    "retention.holds": "scheduler.retention.holds",
    "retention.keeper": "scheduler.retention.renewer",
    "retention.keeper:Keeper": "scheduler.retention.renewer:LeaseRenewer",
    "retention.keeper:MAX_OBJECTS": "scheduler.retention.requests",
    "retention.leases": "scheduler.retention.leases",
    "retention.requests": "scheduler.retention.requests",
    "retention.soft_pins": "scheduler.retention.soft_pins",
    "scheduler.build:may_load": "_legacy",
    "scheduler.epochs:ToldVersion": REMOVED,
    "scheduler.elsewhere": "scheduler.lookup.other_writers",
    "scheduler.hits": "scheduler.lookup.hits",
    "scheduler.homes": "scheduler.placement_hints",
    "scheduler.homes:Homes": "scheduler.placement_hints:PlacementHints",
    "scheduler.lookup:RESTARTS": "runtime.background",
    "scheduler.lookup:LookupCounters LookupService": "scheduler.lookup.service",
    "scheduler.names": "identity.names",
    "scheduler.origins:Origins": REMOVED,
    "scheduler.lookup.questions:Tail TailLookup": REMOVED,
    "scheduler.pace": "lookup.pace",
    "scheduler.prompt_ends:Handed": "scheduler.saves",
    "scheduler.prompt_ends:PromptEnds": REMOVED,
    "scheduler.questions": "scheduler.lookup.questions",
    "scheduler.request_lookups": "scheduler.lookup.request_lookups",
    "scheduler.retention.keeper": "scheduler.retention.renewer",
    "scheduler.siblings:Lost Siblings": REMOVED,
    "scheduler.siblings:SIBLING_LOADS": "scheduler.side",
    "scheduler.tables:BlockIds": REMOVED,
    "scheduler.underway": "scheduler.lookup.loads_in_flight",
    "scheduler.underway:Underway": "scheduler.lookup.loads_in_flight:LoadsInFlight",
    "shutdown": "vllm_glue.shutdown",
    "vllm_compat": "vllm_glue.compat",
    "vllm_compat:called_by_multi_connector": "_legacy",
    "vllm_compat:on_reset": REMOVED,
    "vllm_glue.reach:ask_first_rank on_rank_call on_reset": REMOVED,
    "vllm_glue.reach:count_only_loaded_tokens hash_again": "vllm_glue.writes",
    "vllm_interface": "vllm_glue.interface",
    "worker.checksum": "worker.memory.checksum",
    "worker.checksum:NoSeal Seal make_seal": REMOVED,
    "worker.clock:LONGEST_GAP_S": "runtime.times",
    "worker.clock:RunningClock": "runtime.clock",
    "worker.clock:TICK_S": "runtime.times:CLOCK_TICK_S",
    "worker.compression": "worker.memory.compression",
    "worker.context": "worker.transfer.context",
    "worker.context:StoreCallError": "worker.transfer.store.calls",
    "worker.context:PARTS_PER_CALL": "worker.transfer.store.calls:RANGES_PER_CALL",
    "worker.context:Part": "worker.transfer.objects:ObjectGroup",
    "worker.copies": "cache.copies",
    "worker.crew:BREAKER_OPEN_MAX_S": "_legacy",
    "worker.crew:Crew": "worker.transfer.threads.base:TransferThreads",
    "worker.crew:STAGED_LOADS Station": REMOVED,
    "worker.crew:objects_per_call": "worker.transfer.threads.direct",
    "worker.crew:running_jobs": "worker.transfer.threads.base",
    "worker.desk:Desk": "worker.transfer.locked_ledger:LockedRankLedger",
    "worker.direct": "worker.transfer.save.direct",
    "worker.direct_store": "worker.transfer.save.direct",
    "worker.direct_store:DirectStore": "worker.transfer.save.direct:DirectSave",
    "worker.gpudirect": "worker.memory.gpudirect",
    "worker.head_layouts": "worker.memory.head_layouts",
    "worker.heads": "worker.memory.head_layouts",
    "worker.lanes": "runtime.background",
    "worker.lanes:Lane": "runtime.background:WorkerThread",
    "worker.layout": "worker.memory.layout",
    "worker.layout:LARGE_OBJECT Fetch": REMOVED,
    "worker.load_queue": "worker.transfer.load.queue",
    "worker.loads": "worker.transfer.load.loads",
    "worker.loads:Load": "worker.transfer.base:Transfer",
    "worker.loads:Place": "worker.transfer.head_ranges:HeadRanges",
    "worker.loads:get_batch get_elsewhere": REMOVED,
    "worker.locked_ledger": "worker.transfer.locked_ledger",
    "worker.means": "worker.transfer.context",
    "worker.means:Means": "worker.transfer.context:RankContext",
    "worker.outbox:Outbox": "worker.transfer.send_queue:SendQueue",
    "worker.outbox:Parcel": "worker.transfer.send_queue:SlotBatch",
    "worker.outbox:Sending": "worker.transfer.send_queue:SaveProgress",
    "worker.outcome": "worker.transfer.outcome",
    "worker.outcome:classify_probe": "worker.transfer.outcome:classify_exists",
    "worker.rank_side": "worker.side",
    "worker.selftest:TIMEOUT_S": "runtime.times:BLOCK_TEST_TIMEOUT_S",
    "worker.send_queue": "worker.transfer.send_queue",
    "worker.send_queue:StoreProgress": "worker.transfer.send_queue:SaveProgress",
    "worker.staged_store": "worker.transfer.save.staged",
    "worker.staged_store:StagedStore": "worker.transfer.save.staged:StagedSave",
    "worker.staging": "worker.memory.staging",
    "worker.threads": "worker.transfer.threads.base",
    "worker.threads:LOAD_LANES": "worker.transfer.threads.base:LOAD_THREADS",
    "worker.threads:MOST_LOAD_LANES": "worker.transfer.threads.base:MOST_LOAD_THREADS",
    "worker.threads:PIECE_BYTES": "worker.transfer.threads.staged",
    "worker.threads:TRAILER_AREA_BYTES objects_per_call": "worker.transfer.threads.direct",
    "worker.threads:load_lanes": "worker.transfer.threads.base:load_threads",
    "worker.transfer:Run": "worker.transfer.batch:JobRun",
    "worker.transfer:Transfer": "worker.transfer.base",
    "worker.transfer.load.queue:MOST_BATCHES OLDEST_EVERY": "worker.transfer.load.pieces",
    "worker.transfer.load.loads:HeadRanges": "worker.transfer.head_ranges",
    "worker.transfer.load.loads:Range": "mooncake.ssd_parts:Part",
    "worker.transfer.load.loads:LoadTransfer": "worker.transfer.base:Transfer",
    "worker.transfer.load.loads:NO_PROOF": "worker.transfer.store.shared",
    "worker.upgrade:store_again": REMOVED,
}

_MODULES = {f"kvledger.{old}": f"kvledger.{new}" for old, new in MOVED.items() if ":" not in old}


def _today(module: str) -> str:
    return _today(_MODULES[module]) if module in _MODULES else module


def _names_by_module() -> dict[str, dict[str, str]]:
    found: dict[str, dict[str, str]] = {}
    for old, new in MOVED.items():
        module, _, names = old.partition(":")
        for name in names.split():
            found.setdefault(_today(f"kvledger.{module}"), {})[name] = new
    return found


_NAMES = _names_by_module()
_FOLDERS = ("kvledger.lookup", "kvledger.retention")
"""They are gone, and stay as empty packages for the old names of their modules."""


def _warn(old: str, what: str) -> None:
    # Python shows the warning for the first frame outside importlib.
    warnings.warn(f"{old} is internal and {what}; see docs/api.md", DeprecationWarning, stacklevel=3)


def _removed(module: str, name: str) -> type:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise KvledgerError(f"{module}.{name} was internal and has been removed; use what docs/api.md lists")

    return type(name, (), {"__new__": refuse, "__module__": module})


def _old_name(module: str, name: str) -> object:
    """The `__getattr__` of a module that has lost names."""
    if name not in _NAMES[module]:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    if _NAMES[module][name] == REMOVED:
        _warn(f"{module}.{name}", "has been removed")
        return _removed(module, name)
    home, _, new_name = _NAMES[module][name].partition(":")
    _warn(f"{module}.{name}", f"is now kvledger.{home}.{new_name or name}")
    return getattr(importlib.import_module(f"kvledger.{home}"), new_name or name)


class _WithOldNames(SourceFileLoader):
    """Loads a module of today that has lost names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module)["__getattr__"] = partial(_old_name, self.name)


class _OldModule(Loader):
    """Loads a module that has no file any more."""

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name in _MODULES:
            _warn(name, f"is now {_today(name)}")
            sys.modules[name] = importlib.import_module(_today(name))
        elif name in _NAMES:
            vars(module).update(__getattr__=partial(_old_name, name), __all__=list(_NAMES[name]))

    def get_code(self, name: str) -> CodeType:
        """For `python -m`: a running engine of an earlier release starts the daemon under its old name."""
        return compile(f"import runpy; runpy.run_module({_today(name)!r}, run_name='__main__')", name, "exec")


class _Finder:
    """Answers only for the modules in `MOVED`."""

    def find_spec(self, name: str, path: Sequence[str] | None, _: ModuleType | None = None, /) -> ModuleSpec | None:
        if name in _FOLDERS:
            return ModuleSpec(name, _OldModule(), is_package=True)
        if name not in _MODULES and name not in _NAMES:
            return None
        spec = PathFinder.find_spec(name, path) if name in _NAMES else None
        if spec is None or spec.origin is None:
            return ModuleSpec(name, _OldModule())
        if not isinstance(spec.loader, SourceFileLoader):
            return None  # a zip file, for example: today's names work
        spec.loader = _WithOldNames(name, spec.origin)
        return spec


def install() -> None:
    """Make the old names importable in this process."""
    sys.meta_path.insert(0, _Finder())

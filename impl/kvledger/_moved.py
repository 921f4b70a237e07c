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
    "assembly:BREAKER_OPEN_MAX_S": "_legacy",
    "assembly:check_sync_loads make_breaker": REMOVED,
    "cli.app:store": "cli.store",
    "cli.doctor:ENOUGH_LOCKED_BYTES": "mooncake.transport",
    "cli.doctor:RDMA_DEVICES SUPPORTED_VLLM": REMOVED,
    "config_values:EnvironmentText": REMOVED,
    "drafts": "cache.drafts",
    "drafts:WithNextTokens": "identity.names",
    "drafts:tokens_ahead": REMOVED,
    "groups:Group GroupPlan": "cache.groups",
    "groups:PLACE_BYTES stored_layers": "cache.layers",
    "groups:layer_specs": REMOVED,
    "groups:plan_groups plan_nothing": "cache.plan",
    "heads": "cache.shared_heads",
    "identity.changes:WEIGHT_CALLS": "identity.rank_calls",
    "identity.model:state_of_weights": REMOVED,
    "keys:FORMAT": "_legacy",
    "lookup.old_hits:LOG_EVERY_S": "lookup.stored_again",
    "lookup.old_hits:CAPACITY OldHits": "_legacy",
    "lookup.other_writers:needed_by_writer other_writers": "_legacy",
    "lookup.pace:WARN_AFTER_S FRESH_S KEPT ENOUGH Pace Stopwatch Way": REMOVED,
    "lookup.service:RESTARTS": "background",
    "mooncake.daemon": "local_store.daemon",
    "mooncake.daemon:try_lock": REMOVED,
    "mooncake.earlier_daemon": "local_store.earlier_daemon",
    "mooncake.embedded": "local_store.embedded",
    "mooncake.embedded:LEASE_TIMEOUT_S LOCK_TIMEOUT_S runtime_directory": REMOVED,
    "mooncake.installed:MINIMUM_VERSION": "_legacy",
    "mooncake.lease_socket": "local_store.lease_socket",
    "mooncake.master_metrics:MAX_BYTES": "mooncake.master_http",
    "mooncake.owners": "local_store.owners",
    "mooncake.ports": "local_store.ports",
    "mooncake.rejoin": "local_store.rejoin",
    "namespace": "identity.namespace",
    "observe.actions:Actions Names Progress": REMOVED,
    "observe.faults": "mooncake.faults",
    "order": "cache.block_order",
    "protocol.step": "protocol.jobs",
    "ranks": "cache.ranks",
    "retention.keeper:MAX_OBJECTS": "retention.requests",
    "scheduler.elsewhere": "lookup.other_writers",
    "scheduler.hits": "lookup.hits",
    "scheduler.lookup": "lookup.service",
    "scheduler.names": "identity.names",
    "scheduler.pace": "lookup.pace",
    "scheduler.prompt_ends:Handed": "scheduler.saves",
    "scheduler.prompt_ends:PromptEnds": REMOVED,
    "scheduler.questions": "lookup.questions",
    "scheduler.request_lookups": "lookup.request_lookups",
    "scheduler.request_options": "request_options",
    "scheduler.siblings:Lost": REMOVED,
    "scheduler.tables": "cache.tables",
    "scheduler.underway": "lookup.loads_in_flight",
    "scheduler.underway:Underway": "lookup.loads_in_flight:LoadsInFlight",
    "shutdown": "vllm_glue.shutdown",
    "vllm_compat": "vllm_glue.compat",
    "vllm_compat:called_by_multi_connector": "_legacy",
    "vllm_compat:on_reset": "vllm_glue.reach",
    "vllm_interface": "vllm_glue.interface",
    "worker.checksum:NoSeal Seal make_seal": REMOVED,
    "worker.copies": "cache.copies",
    "worker.crew:BREAKER_OPEN_MAX_S": "_legacy",
    "worker.crew:Crew": "worker.threads:TransferThreads",
    "worker.crew:STAGED_LOADS Station": REMOVED,
    "worker.crew:objects_per_call running_jobs": "worker.threads",
    "worker.desk:Desk": "worker.locked_ledger:LockedRankLedger",
    "worker.direct": "worker.direct_store",
    "worker.heads": "worker.head_layouts",
    "worker.lanes": "background",
    "worker.lanes:Lane": "background:WorkerThread",
    "worker.layout:LARGE_OBJECT Fetch": REMOVED,
    "worker.loads:get_batch get_elsewhere": REMOVED,
    "worker.means": "worker.context",
    "worker.means:Means": "worker.context:RankContext",
    "worker.outbox:Outbox": "worker.send_queue:SendQueue",
    "worker.outbox:Parcel": "worker.send_queue:SlotBatch",
    "worker.outbox:Sending": "worker.send_queue:StoreProgress",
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
        else:
            vars(module).update(__getattr__=partial(_old_name, name), __all__=list(_NAMES[name]))

    def get_code(self, name: str) -> CodeType:
        """For `python -m`: a running engine of an earlier release starts the daemon under its old name."""
        return compile(f"import runpy; runpy.run_module({_today(name)!r}, run_name='__main__')", name, "exec")


class _Finder:
    """Answers only for the modules in `MOVED`."""

    def find_spec(self, name: str, path: Sequence[str] | None, _: ModuleType | None = None, /) -> ModuleSpec | None:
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

"""Code that only programs for earlier releases call. `_moved.py` leads their imports here."""

import inspect
import threading
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from kvledger.keys import CHECKED, RETIRED, Form, KeySpace, mark, parse_key
from kvledger.local_store.attachment import LocalStore
from kvledger.local_store.rejoin import rejoining
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol.known import KnownHashes
from kvledger.scheduler.lookup.other_writers import KeyQuery, as_found
from kvledger.scheduler.lookup.questions import Lookup
from kvledger.settings.config import Settings

if TYPE_CHECKING:
    from kvledger.assembly import Parts

BREAKER_OPEN_MAX_S = 60.0
FORMAT = "kvl1"
IN_OLD_STORE = 2
STORED = frozenset({1, IN_OLD_STORE})
OLD_STORE_SHARE = 0.1
TRIAL_OBJECTS = 64
UNAVAILABLE = "old store unavailable"
MEANING = {code: code.meaning for code in Code}
MINIMUM_VERSION = (0, 3, 13)
CAPACITY = 1 << 20
"""Blocks between their lookup and their load. A forgotten block moves with its next hit."""


class OldHits:
    """Any thread may call `found`. The scheduler's thread calls `loaded`."""

    def __init__(self, keys: KeySpace, meter: Meter, clock: Callable[[], float]) -> None:
        self._marked = keys.group is None
        self._meter = meter
        del clock
        self._lock = threading.Lock()
        self._names = KnownHashes(CAPACITY)

    def found(self, keys: list[str]) -> None:
        """Only the old store has these objects."""
        names = [key.block_hash + (mark(key.group) if self._marked else b"") for key in map(parse_key, keys)]
        with self._lock:
            self._names.add(names)

    def loaded(self, names: Sequence[bytes]) -> list[bytes]:
        """Of these loaded blocks, the blocks that the new store still lacks."""
        with self._lock:
            old = [name for name in names if name in self._names]
            self._names.discard(old)
        self._meter.add(metrics.UPGRADE_BLOCKS, len(old), "old")
        self._meter.add(metrics.UPGRADE_BLOCKS, len(names) - len(old), "new")
        return old


def other_writers(keys: KeySpace, shards: int) -> list[tuple[range, int, bool]]:
    """`KeySpace.forms` without the engine's own form, as shards, `of` and "is format 1"."""
    return [(held, form.of, form.format == RETIRED) for form, held in keys.forms(shards).items() if form != keys.form]


def needed_by_writer(lookup: Lookup, shards: int, others: Sequence[tuple[range, int, bool]]) -> list[KeyQuery]:
    """`as_found` for the result of `other_writers`."""
    forms = {Form(): range(shards)} | {Form(RETIRED if old else CHECKED, of): held for held, of, old in others}
    return as_found(lookup, lookup.needed(), forms)


def on_embedded(parts: "Parts", lease: LocalStore, own: Settings) -> "Parts":
    return replace(parts, connect_store=rejoining(parts.connect_store, lease, own), local_store=lease)


def called_by_multi_connector() -> bool:
    """Whether MultiConnector is among the callers."""
    return any(
        frame.f_globals.get("__name__", "").endswith(".multi_connector")
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )


def may_load(*, consumer: bool, steps_in_flight: int) -> bool:
    """Whether a load would be safe without its fence."""
    return consumer or steps_in_flight == 1


def facts_of_worker(worker: Any) -> dict[str, Any]:
    """The `of_ranks` of an engine with default settings."""
    from kvledger.identity.namespace import engine_facts  # it needs torch

    return engine_facts(worker.vllm_config, Settings())

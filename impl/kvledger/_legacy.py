"""Code that only programs for earlier releases call. `_moved.py` leads their imports here."""

import inspect
import threading
import traceback
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from kvledger.keys import CHECKED, RETIRED, Form, KeySpace, mark, parse_key
from kvledger.lookup.other_writers import Stretch, as_found
from kvledger.lookup.questions import Lookup
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol.known import KnownHashes

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool

    from kvledger.protocol import Ledger
    from kvledger.scheduler.blocks import Blocks

BREAKER_OPEN_MAX_S = 60.0
FORMAT = "kvl1"
MINIMUM_VERSION = (0, 3, 13)
CAPACITY = 1 << 20
"""Blocks between their lookup and their load. A forgotten block moves with its next hit."""


class OldSchedulerCalls:
    """A base class of `SchedulerSide`: the methods that it had in early 0.1.0."""

    blocks: "Blocks"
    _ledger: "Ledger"

    @property
    def pool(self) -> "BlockPool":
        return self.blocks.pool

    def bind_pool(self, pool: "BlockPool") -> None:
        self.blocks.bind(pool)

    def bind_tables(self, tables: Callable[[str], Sequence[Sequence[int]]]) -> None:
        self.blocks.tables = tables

    def block_table(self, request_id: str) -> Sequence[int]:
        return self.blocks.table(request_id)

    def core_has_forgotten(self) -> bool:
        return self.blocks.is_empty()

    def lost(self, block_ids: Collection[int]) -> None:
        """Another connector has not filled these blocks. Nothing is stored until a reset."""
        if block_ids:
            self._ledger.sibling_loads()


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


def needed_by_writer(lookup: Lookup, shards: int, others: Sequence[tuple[range, int, bool]]) -> list[Stretch]:
    """`as_found` for the result of `other_writers`."""
    forms = {Form(): range(shards)} | {Form(RETIRED if old else CHECKED, of): held for held, of, old in others}
    return as_found(lookup, lookup.needed(), forms)


def called_by_multi_connector() -> bool:
    """Whether MultiConnector is among the callers."""
    return any(
        frame.f_globals.get("__name__", "").endswith(".multi_connector")
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )

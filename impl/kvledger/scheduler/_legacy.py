"""Keeps subclasses of `SchedulerSide` working that were written for 0.1 to 0.7. The default connector runs none of this."""

import inspect
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from kvledger.identity.ranks import Ranks
from kvledger.mooncake.master_metrics import Space
from kvledger.observe.observer import Observer
from kvledger.observe.savings import TokenTime
from kvledger.protocol import Ledger
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.lookup.hits import Hits
from kvledger.scheduler.upkeep import Store, Upkeep
from kvledger.scheduler.weights import Weights
from kvledger.settings.paths import folder_path
from kvledger.vllm_glue.engine import Engine
from kvledger.watched_tier import WatchedTier

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.block_pool import BlockPool

Side = TypeVar("Side", bound="OldSchedulerCalls")

ENGINE_OF_SUBCLASS = ContextVar[Engine]("engine")
"""Carries the engine past a subclass's constructor, which may name each argument of its release."""


def build_subclass(side_class: Callable[..., Side], vllm_config: "VllmConfig", **arguments: Any) -> Side:
    """Earlier releases made further calls after the constructor. A subclass may override these, and change their arguments."""
    engine, store = arguments.pop("engine"), arguments.pop("store")
    facts, scheduler = engine.facts, vllm_config.scheduler_config
    earlier = {"from_old_store": None, "steps_in_flight": facts.steps_in_flight}
    arguments |= {name: earlier[name] for name in inspect.signature(side_class).parameters if name in earlier}
    token = ENGINE_OF_SUBCLASS.set(engine)
    try:
        side = side_class(**arguments)
    finally:
        ENGINE_OF_SUBCLASS.reset(token)
    side.use_tiers(store.tiers)
    side.fit_queue(step_tokens=facts.step_tokens, prefetch_blocks=store.prefetch_blocks)
    places = getattr(scheduler, "max_num_active_seqs", None) or scheduler.max_num_seqs
    side.fit_to(facts.steps_in_flight, places if facts.is_by_priority else None)
    if engine.has_core:
        side.watch_ranks(side._weights.ranks, vllm_config)  # noqa: SLF001 - this file's class
    record_dir = arguments["settings"].record_dir if arguments["plan"].groups else None
    bind_pool = side.blocks.bind

    def bind_and_finish(pool: "BlockPool") -> None:
        """These two calls came only when the subclass could read vLLM's pool."""
        side.blocks.bind = bind_pool
        bind_pool(pool)
        if store.tells_of_space:
            side.hear_of_space(store.read_space)
        if record_dir is not None:
            side.record_requests(folder_path(record_dir), store.read_space)

    side.blocks.bind = bind_and_finish
    return side


class _MovedTo:
    """Unlike a property, this lets a subclass of a still earlier release use the name for an attribute of its own."""

    def __init__(self, path: str) -> None:
        self._read = attrgetter(path)

    def __get__(self, side: object, _owner: object = None) -> Any:
        return self if side is None else self._read(side)


class OldSchedulerCalls:
    """A base class of `SchedulerSide`, with the methods and attributes of earlier releases."""

    blocks: Blocks
    observer: Observer
    tiers: Sequence[WatchedTier]
    _engine: Engine
    _hits: Hits
    _ledger: Ledger
    _upkeep: Upkeep
    _weights: Weights

    adapters = _MovedTo("_weights.adapters")
    changes = _MovedTo("_weights")
    epochs = _MovedTo("_weights.epochs")
    old_media = _MovedTo("_weights.old_media")
    superseder = _MovedTo("_upkeep.superseder")
    version = _MovedTo("_engine.weight_version")

    def use_tiers(self, tiers: Sequence[WatchedTier]) -> None:
        self.tiers = tiers
        self._upkeep.use_tiers(tiers)

    def hear_of_space(self, read_space: Callable[[], Space | None]) -> None:
        self._upkeep.use_memory(read_space)

    def record_requests(self, directory: Path, read_space: Callable[[], Space | None]) -> None:
        self._upkeep.start_record(directory, Store(self.tiers, read_space))

    def watch_ranks(self, ranks: Ranks, vllm_config: "VllmConfig") -> None:
        if ranks is not self._weights.ranks:
            self._weights.start(ranks, vllm_config.lora_config)

    def fit_to(self, steps_in_flight: int, places: int | None) -> None:
        engine = self._engine
        engine.facts = replace(engine.facts, steps_in_flight=steps_in_flight, is_by_priority=places is not None)
        self.observer.token_time = TokenTime(steps_in_flight)

    def fit_queue(self, *, step_tokens: int, prefetch_blocks: int) -> None:
        self._engine.facts = replace(self._engine.facts, step_tokens=step_tokens)
        self._hits.prefetches.most_blocks = prefetch_blocks

    @property
    def pool(self) -> "BlockPool":
        return self.blocks.pool

    def bind_pool(self, pool: "BlockPool") -> None:
        self.blocks.bind(pool)

    def bind_tables(self, tables: Callable[[str], Sequence[Sequence[int]]]) -> None:
        self.blocks.tables = tables  # type: ignore[method-assign, assignment]

    def block_table(self, request_id: str) -> Sequence[int]:
        return self.blocks.table(request_id)

    def core_has_forgotten(self) -> bool:
        return self.blocks.is_empty()

    def lost(self, block_ids: Collection[int]) -> None:
        """Another connector has not filled these blocks. Nothing is stored until a reset."""
        if block_ids:
            self._ledger.sibling_loads()

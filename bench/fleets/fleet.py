"""Engines with one connector and their store. Token counts are real, and all sizes in bytes are divided by `SHRINK`."""

import contextlib
import itertools
import math
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import torch

from bench.engine import grouped_memory
from bench.fleets.traffic import LONGEST, Ask
from bench.simulated.clock import Clock
from bench.simulated.engine import SimulatedEngine, Times
from bench.simulated.link import CopyTimes
from bench.simulated.store import SimulatedStore, simulated_store
from kvledger_conformance.engine import compat

SHRINK = 256
"""A power of two, so that Mooncake rounds a shrunk object up as it rounds the real object."""
TOKEN_KIB = {"Qwen3-8B": 144, "Llama 3.1 8B": 128}
TIMES = Times(copies=CopyTimes(save_s=7e-5, load_s=3e-5))
"""Saves reach 2.1 GB/s with Qwen3-8B, and loads 5 GB/s."""
PAUSE_S = 100.0
"""Between two plays. All leases end in this time."""
STUCK_S = 600.0
"""A fleet is stuck if it still works so long after its last request."""
_token_ids = itertools.count(1000)


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetSetup:
    engines: int = 4
    model: str = "Qwen3-8B"
    store_gib: int = 4
    block: int = 16
    cache_tokens: int = 65_536
    """Of each engine."""

    @property
    def store_tokens(self) -> int:
        return (self.store_gib << 20) // TOKEN_KIB[self.model]

    @property
    def shape(self) -> compat.Shape:
        return compat.Shape(
            num_blocks=self.cache_tokens // self.block + 1,
            block_size=self.block,
            max_model_len=LONGEST + self.block,
            max_num_seqs=256,
            max_num_batched_tokens=8192,
            layers=("layer0",),
            cell_floats=1024 * TOKEN_KIB[self.model] // SHRINK // (2 * torch.float32.itemsize),
            bf16=True,
            depth=2,
        )


class Fleet:
    """Each engine has its own clock. The engine that is furthest behind takes the next turn, at the time of the store."""

    def __init__(self, store: SimulatedStore, engines: Sequence[SimulatedEngine]) -> None:
        self.store = store
        self.engines = engines

    def play(self, asks: Sequence[Ask]) -> float:
        """Returns the hit rate in percent. Each play has new tokens, and begins with empty caches and an empty store."""
        self.store.clock.advance_to(max(engine.clock() for engine in self.engines) + PAUSE_S)
        self.store.client.remove_all(True)
        for engine in self.engines:
            engine.forget()
        counted = [(ask, request) for ask, request in self._serve(asks) if ask.counts]
        hits = sum(self.engines[ask.engine].hit_tokens[request.request_id] for ask, request in counted)
        return 100 * hits / sum(ask.tokens for ask, _ in counted)

    def _serve(self, asks: Sequence[Ask]) -> list[tuple[Ask, Any]]:
        began_at = self.store.clock()
        token_of: dict[int, int] = defaultdict(_token_ids.__next__)
        coming = deque(asks)
        served = []
        while (busy := [engine for engine in self.engines if engine.is_busy]) or coming:
            arrives_at = began_at + coming[0].at_s if coming else math.inf
            engine = min(busy, key=lambda one: one.clock(), default=None)
            if engine is None or arrives_at <= engine.clock():
                ask = coming.popleft()
                prompt = [token for text in ask.prompt for token in [token_of[text.number]] * text.tokens]
                served.append((ask, self._arrive(self.engines[ask.engine], prompt, ask.answer, arrives_at)))
            elif engine.clock() > began_at + asks[-1].at_s + STUCK_S:
                raise TimeoutError(f"{engine.side}: still busy {STUCK_S:g} simulated seconds after the last request")
            else:
                self._take_turn(engine)
        return served

    def _arrive(self, engine: SimulatedEngine, prompt: list[int], answer: int, moment: float) -> Any:
        self.store.clock.advance_to(moment)
        engine.clock.advance_to(moment)
        return engine.add(prompt, answer)

    def _take_turn(self, engine: SimulatedEngine) -> None:
        self.store.clock.advance_to(engine.clock())
        saved_before = engine.saved_objects
        engine.step()
        if engine.saved_objects > saved_before:
            self.store.await_eviction()


@contextlib.contextmanager
def running_fleet(side: str, setup: FleetSetup) -> Iterator[Fleet]:
    """The connector has its default settings, and so has its master."""
    with simulated_store(side, (setup.store_gib << 30) // SHRINK) as store:
        settings = store.settings_for(side)
        engines = [
            SimulatedEngine(side, setup.shape, TIMES, Clock(), grouped_memory, **settings) for _ in range(setup.engines)
        ]
        try:
            yield Fleet(store, engines)
        finally:
            with ThreadPoolExecutor(setup.engines) as pool:  # Mooncake needs a second to close each client
                list(pool.map(SimulatedEngine.close, engines))

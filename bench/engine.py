"""An engine without a model: vLLM's real scheduler and both sides of a connector, in one process, with KV memory.

Nothing is computed; what the connector moves is real memory of the right shape.
"""

import contextlib
import importlib
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput

from bench.connectors import CONNECTORS, extra_config
from bench.harness import IN_TREE, KVLEDGER, RAW
from bench.scheduler import WithoutModel
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger_conformance.engine import compat, hooks
from kvledger_conformance.suite import targets

IDLE_STEP_S = 0.001
"""vLLM's engine sleeps so long after a step in which nothing was computed."""
BOUND_S = 120.0


class SkippingClock:
    """Real time, plus the time that steps have claimed without sleeping."""

    def __init__(self) -> None:
        self.skipped_s = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self.skipped_s


SCHEDULER_CLOCK = SkippingClock()
"""A benchmark that times transfers adds the time of a model here. Without that, computing would beat every load."""


class TimedConnector(MooncakeLedgerConnector):
    """kvledger's scheduler side on `SCHEDULER_CLOCK`."""

    parts = Parts(clock=SCHEDULER_CLOCK)


class Turn(NamedTuple):
    """What one turn of the engine's loop did."""

    tokens: int
    failed_blocks: int
    scheduler_cpu_s: float


def keepers_of(rank_side: Any) -> list[Any]:
    """`--against` also runs releases up to 0.6.0, whose ranks have at most one keeper."""
    if hasattr(rank_side, "keepers"):
        return list(rank_side.keepers)
    return [] if rank_side.keeper is None else [rank_side.keeper]


def kv_memory(shape: compat.Shape, *, blocks_first: bool = False) -> torch.Tensor:
    """All layers in one allocation, as vLLM makes them. The first index is the layer, whatever the order in memory."""
    block = (*([shape.heads] if shape.heads else []), shape.block_size, 2 * shape.cell_floats)
    if blocks_first:
        return torch.ones(shape.num_blocks, len(shape.layers), *block).transpose(0, 1)
    return torch.ones(len(shape.layers), shape.num_blocks, *block)


class BenchEngine(WithoutModel):
    """Uses the store of `connectors.on_store`. The side `RAW` has no connector. `forward` takes the tokens of a step."""

    def __init__(
        self,
        side: str,
        shape: compat.Shape,
        forward: Callable[[int], None] = lambda _: None,
        memory: Callable[[compat.Shape], torch.Tensor] = kv_memory,
        **settings: Any,
    ) -> None:
        self.side, self.shape = side, shape
        self._forward = forward
        self._in_flight: deque[tuple[Any, Any]] = deque()
        self._is_rank = False
        self.hit_tokens: dict[str, int] = {}
        """By request, the tokens that it did not compute."""
        self.released_at = 0.0
        """The end of the last step that began with KV blocks in use."""
        self.computed_at = 0.0
        """The end of the last step with tokens."""
        if side == RAW:
            super().__init__(side, shape, {})
            return
        own = extra_config(side, **settings)
        engine_id = uuid.uuid4().hex  # the two sides of vLLM's offloading find their memory by this id
        module, name = CONNECTORS[side]
        connector_class = getattr(importlib.import_module(module), name)
        self._caches = dict(zip(shape.layers, memory(shape), strict=True))
        with self.as_rank():
            config = compat.make_config(shape, name, module, own, engine_id=engine_id)
            self._rank = connector_class(config, KVConnectorRole.WORKER, compat.make_cache_config(shape))
            self._hooks = hooks.attach(self._rank, config, self._caches)
            timed = (__name__, TimedConnector.__name__) if side == KVLEDGER else None
            super().__init__(side, shape, own, timed, engine_id)

    @contextlib.contextmanager
    def as_rank(self) -> Iterator[None]:
        """This process looks like a rank. That takes time to arrange, so a caller may do it once for many steps."""
        if self._is_rank:
            yield
            return
        with compat.as_rank(0, self.shape), compat.cpu_worker():
            self._is_rank = True
            try:
                yield
            finally:
                self._is_rank = False

    def step(self) -> Turn:
        """One turn of vLLM's engine loop. With asynchronous scheduling, a step is answered after the next one is built."""
        pool = self.scheduler.kv_cache_manager.block_pool
        begin = time.thread_time()
        output = self.scheduler.schedule()
        cpu_s = time.thread_time() - begin
        holds_blocks = pool.get_num_free_blocks() < self.shape.num_blocks - 1
        for new in output.scheduled_new_reqs:  # vLLM begins to compute at the first block that did not arrive
            self.hit_tokens.setdefault(new.req_id, new.num_computed_tokens)
        tokens, sampled = output.total_num_scheduled_tokens, self.sample(output)
        forward: Callable[[], None] = partial(self._forward, tokens) if tokens else lambda: None
        if self.side == RAW:
            forward()
            told = KVConnectorOutput()
        else:
            with self.as_rank():
                told = self._hooks.step(output, output.kv_connector_metadata, forward, lambda: None)()
        self._in_flight.append((output, compat.runner_output(sampled, told)))
        begin = time.thread_time()
        while len(self._in_flight) >= (self.shape.depth if tokens else 1):
            self.scheduler.update_from_output(*self._in_flight.popleft())
        cpu_s += time.thread_time() - begin
        if holds_blocks:
            self.released_at = time.perf_counter()
        if tokens:
            self.computed_at = time.perf_counter()
        else:
            time.sleep(IDLE_STEP_S * self.scheduler.has_requests())
        return Turn(tokens, len(told.invalid_block_ids), cpu_s)

    def run(self) -> None:
        """Step until vLLM's loop would stop.

        Raises:
            TimeoutError: that took too long.
        """
        deadline = time.perf_counter() + BOUND_S
        while self.scheduler.has_requests() or self._in_flight:
            if time.perf_counter() > deadline:
                raise TimeoutError(f"{self.side}: still busy after {BOUND_S:g} s")
            self.step()

    def await_files(self) -> None:
        """Wait until kvledger has brought its folder up to date, if it has a folder.

        Raises:
            TimeoutError: that took too long.
        """
        keepers = keepers_of(self._rank.rank_side) if self.side == KVLEDGER else []
        if not all(keeper.wait_idle(BOUND_S) for keeper in keepers):
            raise TimeoutError(f"{self.side}: still writes files after {BOUND_S:g} s")

    def forget(self) -> None:
        """Empty the local prefix cache, not the store's.

        Raises:
            RuntimeError: blocks are in use.
        """
        if not self.scheduler.kv_cache_manager.reset_prefix_cache():
            raise RuntimeError(f"{self.side}: vLLM does not reset its prefix cache: blocks are in use")

    def close(self) -> None:
        """In vLLM's order: the rank first, then the scheduler side."""
        if self.side == RAW:
            return
        self._rank.shutdown()
        self.connector.shutdown()
        if self.side == IN_TREE:  # the conformance suite knows how to end this connector's threads
            engine: Any = SimpleNamespace(connector=self.connector, ranks=[SimpleNamespace(connector=self._rank)])
            targets.VLLM.close(engine)

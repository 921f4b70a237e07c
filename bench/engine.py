"""An engine without a model: vLLM's real scheduler and both sides of a connector, in one process, with KV memory.

Nothing is computed; what the connector moves is real memory of the right shape.
"""

import importlib
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.request import Request

from bench.connectors import CONNECTORS, extra_config
from bench.harness import IN_TREE, KVLEDGER
from bench.scheduler import WithoutModel
from kvledger_conformance.engine import compat
from kvledger_conformance.suite import targets

IDLE_STEP_S = 0.001
"""vLLM's engine sleeps so long after a step in which nothing was computed."""
BOUND_S = 120.0


class BenchEngine(WithoutModel):
    """Uses the store of `connectors.on_store`. `forward`: what a step that computes something does."""

    def __init__(
        self, side: str, shape: compat.Shape, forward: Callable[[], None] = lambda: None, **settings: Any
    ) -> None:
        self.side = side
        self._forward = forward
        self.external_tokens = 0
        """Tokens whose load vLLM has accepted."""
        # Nothing is computed here, which is faster than any load.
        own = extra_config(side, **({"decline_slow_loads": False} if side == KVLEDGER else {}), **settings)
        module, name = CONNECTORS[side]
        connector_class = getattr(importlib.import_module(module), name)
        heads = (shape.heads,) if shape.heads else ()
        size = (shape.num_blocks, *heads, shape.block_size, 2 * shape.cell_floats)
        self.caches = dict(
            zip(shape.layers, torch.ones(len(shape.layers), *size), strict=True)
        )  # one allocation, as in vLLM
        with compat.as_rank(0, shape), compat.cpu_worker():
            config = compat.make_config(shape, name, module, own)
            self.rank = connector_class(config, KVConnectorRole.WORKER, compat.make_cache_config(shape))
            self.rank.register_kv_caches(self.caches)
            super().__init__(side, shape, own)
        self._count_external_tokens()

    def _count_external_tokens(self) -> None:
        accept = self.connector.update_state_after_alloc

        def update_state_after_alloc(request: Request, blocks: Any, num_external_tokens: int) -> None:
            self.external_tokens += num_external_tokens
            accept(request, blocks, num_external_tokens)

        self.connector.update_state_after_alloc = update_state_after_alloc

    def step(self) -> None:
        """One turn of vLLM's engine loop."""
        output = self.scheduler.schedule()
        computes = bool(output.num_scheduled_tokens)
        forward = self._forward if computes else lambda: None
        with compat.as_rank(0, self.shape), compat.cpu_worker():
            told = compat.run_hooks(self.rank, output, output.kv_connector_metadata, forward, lambda: None)
        self.answer(output, told)
        if not computes and self.scheduler.has_requests():
            time.sleep(IDLE_STEP_S)

    def run(self) -> None:
        """Step until vLLM's loop would stop.

        Raises:
            TimeoutError: that took too long.
        """
        deadline = time.perf_counter() + BOUND_S
        while self.scheduler.has_requests():
            if time.perf_counter() > deadline:
                raise TimeoutError(f"{self.side}: still busy after {BOUND_S:g} s")
            self.step()

    def forget(self) -> None:
        """Empty the local prefix cache, not the store's.

        Raises:
            RuntimeError: blocks are in use.
        """
        if not self.scheduler.kv_cache_manager.reset_prefix_cache():
            raise RuntimeError(f"{self.side}: vLLM does not reset its prefix cache: blocks are in use")

    def close(self) -> None:
        shut_down(self.side, self.rank, self.connector)


def shut_down(side: str, rank: Any, connector: Any) -> None:
    """In vLLM's order: the rank first, then the scheduler side."""
    rank.shutdown()
    connector.shutdown()
    if side == IN_TREE:  # the conformance suite knows how to end this connector's threads
        engine: Any = SimpleNamespace(connector=connector, ranks=[SimpleNamespace(connector=rank)])
        targets.VLLM.close(engine)

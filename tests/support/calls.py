"""Lets an engine of the suite take vLLM's calls: pause, sleep, adapters and `collective_rpc`."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from vllm.v1.executor import abstract

from tests.support.cores import give_core
from tests.support.live import LiveEngine


class Executor:
    """The ranks, as `EngineCore` calls them. Functions and the methods of `workers` run there. Steps go to the suite's ranks."""

    add_lora, remove_lora = abstract.Executor.add_lora, abstract.Executor.remove_lora
    sleep, wake_up, is_sleeping = abstract.Executor.sleep, abstract.Executor.wake_up, abstract.Executor.is_sleeping
    reset_mm_cache, reset_encoder_cache = abstract.Executor.reset_mm_cache, abstract.Executor.reset_encoder_cache

    def __init__(self, engine: LiveEngine, workers: Sequence[Any] = ()) -> None:
        self.workers = workers
        self._engine = engine
        self._steps = engine.core.model_executor
        self.sleeping_tags: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._steps, name)

    def collective_rpc(self, method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None) -> list[Any]:
        """A sleep does to memory and connectors what a worker of vLLM 0.33 does on a GPU (contract G17, R-07)."""
        if method == "synchronize_device":
            self._engine.catch_up()
        for rank in self._engine.ranks * 2:  # vLLM may say it twice
            if method == "sleep":
                rank.connector.unregister_kv_caches()
                rank.spoil(range(self._engine.shape.num_blocks))
            elif method == "wake_up":
                rank.connector.restore_kv_caches()
        if self.workers and callable(method):
            return [method(worker, *args, **kwargs or {}) for worker in self.workers]
        if self.workers and hasattr(self.workers[0], method):
            return [getattr(worker, method)(*args, **kwargs or {}) for worker in self.workers]
        return [True]


def with_calls(engine: LiveEngine, workers: Sequence[Any] = (), *, max_loras: int = 1) -> LiveEngine:
    """The engine, whose calls kvledger watches as after a real start. It needs `depth=2`, for vLLM's own EngineCore.

    Without `workers`, the weights cannot be read.
    """
    engine.core.model_executor = Executor(engine, workers)
    engine.core.mm_receiver_cache = None
    adapters = SimpleNamespace(max_loras=max_loras, max_cpu_loras=max_loras)
    give_core(engine.connector.scheduler_side, engine.core, ranks=len(workers) or 1, adapters=adapters)
    return engine

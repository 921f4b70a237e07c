"""Lets an engine of the suite take vLLM's calls: pause, sleep, adapters and `collective_rpc`."""

from typing import Any

from vllm.v1.executor import abstract

from kvledger.vllm_glue import reach
from tests.support.live import LiveEngine


class Executor:
    """The ranks, as `EngineCore` calls them. They have no model, so most calls end here. Steps go to the suite's ranks."""

    add_lora, remove_lora = abstract.Executor.add_lora, abstract.Executor.remove_lora
    sleep, wake_up, is_sleeping = abstract.Executor.sleep, abstract.Executor.wake_up, abstract.Executor.is_sleeping
    reset_mm_cache, reset_encoder_cache = abstract.Executor.reset_mm_cache, abstract.Executor.reset_encoder_cache

    def __init__(self, engine: LiveEngine) -> None:
        self._engine = engine
        self._steps = engine.core.model_executor
        self.sleeping_tags: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._steps, name)

    def collective_rpc(self, method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None) -> list[bool]:
        """A sleep does to memory and connectors what a worker of vLLM 0.33 does on a GPU (contract G17, R-07)."""
        if method == "synchronize_device":
            self._engine.catch_up()
        for rank in self._engine.ranks * 2:  # vLLM may say it twice
            if method == "sleep":
                rank.connector.unregister_kv_caches()
                rank.spoil(range(self._engine.shape.num_blocks))
            elif method == "wake_up":
                rank.connector.restore_kv_caches()
        return [True]


def with_calls(engine: LiveEngine) -> LiveEngine:
    """The engine, whose calls kvledger watches as after a real start. It needs `depth=2`, for vLLM's own EngineCore."""
    engine.core.model_executor = Executor(engine)
    engine.core.mm_receiver_cache = None
    engine.connector.scheduler_side.version.follow(engine.core)
    reach.on_rank_call(engine.core, engine.connector.scheduler_side.changes.ranks_called)
    return engine

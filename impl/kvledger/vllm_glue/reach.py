"""Every way in which kvledger reaches around vLLM's interface for connectors, each because no hook gives what it needs.

Such code could stop working in silence. So `interface.py` checks at start each name and each call that it relies on.
`identity/front_end.py` is the one other place: it wraps the front end, and shares no media if it cannot.
"""

import inspect
import sys
import traceback
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.request import Request

T = TypeVar("T")


# -- the stack -------------------------------------------------------------


def engine_core() -> Any:
    """vLLM's EngineCore, which builds the scheduler's connector and calls its hooks. None if other code does that."""
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((caller for caller in selves if hasattr(type(caller), "get_weight_version")), None)


def parallel_config() -> Any:
    """The parallel sizes of the configuration that vLLM is checking, or None. No hook gets them before weights load."""
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    config: Any = next((caller for caller in selves if type(caller).__name__ == "VllmConfig"), None)
    return None if config is None else config.parallel_config


def handled_exception() -> int | None:
    """Identifies the exception that this thread is handling, if any, without keeping its frames alive."""
    return None if (error := sys.exception()) is None else id(error)


# -- calls to the ranks ----------------------------------------------------


def ask_first_rank(core: Any, question: Callable[[Any], T]) -> T:
    """Run `question(worker)` in the process of each rank. This needs no handshake, which MultiConnector may swallow."""
    answers: list[T] = core.model_executor.collective_rpc(question)
    return answers[0]


def on_rank_call(core: Any, callback: Callable[[Any, tuple[Any, ...], bool], None]) -> None:
    """Call back after each call that the engine sends to its ranks, with the method, the arguments and whether it worked."""
    executor = core.model_executor
    # The wrapper must not hold the executor: a cycle would keep the model in memory after the engine's end.
    earlier, own = (
        vars(executor).get("collective_rpc"),
        weakref.WeakMethod(type(executor).collective_rpc.__get__(executor)),
    )

    def call_and_tell(
        method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None, *rest: Any, **more: Any
    ) -> Any:
        call: Any = earlier or own()
        worked = False
        try:
            result = call(method, timeout, args, kwargs, *rest, **more)
            worked = True
            return result
        finally:
            callback(method, (*(args or ()), *(kwargs or {}).values()), worked)

    executor.collective_rpc = call_and_tell


# -- the scheduler's objects -----------------------------------------------


def on_reset(
    pool: "BlockPool", callback: Callable[[], None] = lambda: None, *, before: Callable[[], None] = lambda: None
) -> None:
    """Call back whenever vLLM has emptied its prefix cache, and call `before` whenever vLLM tries that.

    No hook tells of a reset that spares the connector, and from 0.34 on such a reset leaves no trace (contract O-03).
    """
    reset = pool.reset_prefix_cache

    def reset_and_tell(*args: Any, **kwargs: Any) -> Any:
        before()
        if done := reset(*args, **kwargs):
            callback()
        return done

    pool.reset_prefix_cache = reset_and_tell


def free_before_last_window(manager: "KVCacheManager", group: int, request: "Request") -> None:
    """Give back the blocks of a DFlash group that lie before the window at the request's end (contract G28).

    vLLM allocates a window before the end of a connector's hit, but the draft model never reads that much, and so the store
    does not have it. Blocks that stay unloaded could get a hash in vLLM's cache. vLLM's own hits have no such blocks either.
    """
    manager.coordinator.single_type_managers[group].remove_skipped_blocks(request.request_id, request.num_tokens)


def hash_again(request: "Request", salt: str) -> None:
    """Give a new request another `cache_salt`, and the block hashes that follow from it."""
    request.cache_salt = salt
    request.block_hashes.clear()
    request.update_block_hashes()


def count_only_loaded_tokens(request: "Request") -> None:
    """vLLM counts a hit as cached tokens when the load begins. After a load that failed in part, it computes the rest.

    vLLM admits the request again after the load, and `num_computed_tokens` is then what has arrived (contract H-11).
    """
    stats, arrived = request.prefill_stats, request.num_computed_tokens
    if arrived and stats is not None and arrived < min(stats.num_cached_tokens, stats.num_prompt_tokens - 1):
        local = min(stats.num_local_cached_tokens, arrived)
        stats.set(stats.num_prompt_tokens, local, arrived - local)


def uncount_loaded_answer(request: "Request") -> None:
    """A preempted request ends while a connector loads its answer's KV. Those tokens must not count as computed.

    Otherwise vLLM caches the load's target as the answer's recurrent state, even if the load never fills it (contract G33).
    """
    request.num_computed_tokens = min(request.num_computed_tokens, request.num_prompt_tokens)

"""Every way in which kvledger reaches around vLLM's interface for connectors, each because no hook gives what it needs.

Such code could stop working in silence. So `interface.py` checks at start each name and each call that it relies on.
There are two other places. `empty_steps.py` lets the engine make further steps. `identity/front_end.py` wraps the front
end, and shares no media if it cannot.
"""

import inspect
import sys
import traceback
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

T = TypeVar("T")


# -- the stack -------------------------------------------------------------


def engine_core() -> Any:
    """vLLM's EngineCore, which builds the scheduler's connector and calls its hooks. None if other code does that."""
    return _caller_with("get_weight_version")


def scheduler() -> Any:
    """vLLM's scheduler, which binds its cache manager to the connector. None if other code does that."""
    return _caller_with("update_from_output")


def _caller_with(method: str) -> Any:
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((caller for caller in selves if hasattr(type(caller), method)), None)


def parallel_config() -> Any:
    """The parallel sizes of the configuration that vLLM is checking, or None. No hook gets them before weights load."""
    selves = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    config: Any = next((caller for caller in selves if type(caller).__name__ == "VllmConfig"), None)
    return None if config is None else config.parallel_config


def handled_exception() -> int | None:
    """Identifies the exception that this thread is handling, if any, without keeping its frames alive."""
    return None if (error := sys.exception()) is None else id(error)


# -- calls to the ranks ----------------------------------------------------


def ask_ranks(core: Any, question: Callable[..., T], arguments: tuple[Any, ...], timeout_s: float) -> list[T]:
    """Run `question(worker, *arguments)` in each rank, after the steps in flight (contract G39)."""
    answers: list[T] = core.model_executor.collective_rpc(question, timeout_s, arguments)
    return answers


def are_weights_asleep(core: Any) -> bool:
    return "weights" in getattr(core.model_executor, "sleeping_tags", ())  # a plugin's executor may not sleep at all


def has_own_process(core: Any) -> bool:
    """False for an engine inside the calling program."""
    return hasattr(core, "run_busy_loop")


def is_paused(core: Any) -> bool:
    """A pause and a sleep stop the scheduler before they reset the caches (contract G16)."""
    return bool(core.is_scheduler_paused())


def encoded_media(core: Any) -> Collection[str]:
    """The identifiers of the media whose encoder output vLLM keeps. The cache of an encoder-decoder model keeps none."""
    return getattr(core.scheduler.encoder_cache_manager, "cached", ())


def on_rank_call(
    core: Any,
    callback: Callable[[Any, tuple[Any, ...], bool], None],
    before: Callable[[Any, tuple[Any, ...]], bool] = lambda _method, _arguments: True,
) -> None:
    """Call back after each call that the engine sends to its ranks, with the method, the arguments and whether it worked.

    `before` hears of each call first. If it returns False, there is no callback.
    """
    executor = core.model_executor
    call = without_owner(executor, "collective_rpc")

    def call_and_tell(
        method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None, *rest: Any, **more: Any
    ) -> Any:
        arguments = (*(args or ()), *(kwargs or {}).values())
        tells = before(method, arguments)
        worked = False
        try:
            result = call(method, timeout, args, kwargs, *rest, **more)
            worked = True
            return result
        finally:
            if tells:
                callback(method, arguments, worked)

    executor.collective_rpc = call_and_tell


def without_owner(owner: Any, method: str) -> Callable[..., Any]:
    """The method for its own wrapper to call. A cycle through `owner` would keep the model in memory after the engine's end."""
    if method in vars(owner):
        earlier_wrapper: Callable[..., Any] = vars(owner)[method]
        return earlier_wrapper
    owner_class = type(owner)
    weak_owner = weakref.ref(owner)
    return lambda *args, **kwargs: getattr(owner_class, method)(weak_owner(), *args, **kwargs)


# -- steps -----------------------------------------------------------------


def on_step_output(vllm_scheduler: Any, callback: Callable[["SchedulerOutput"], None]) -> None:
    """Call back with a step's schedule when the step's output has arrived, before vLLM acts on that output.

    No hook tells which step has ended. `update_connector_output` also brings what the ranks said in a failed step (contract G35).
    """
    update = without_owner(vllm_scheduler, "update_from_output")

    def tell_and_update(scheduler_output: "SchedulerOutput", *args: Any, **kwargs: Any) -> Any:
        callback(scheduler_output)
        return update(scheduler_output, *args, **kwargs)

    vllm_scheduler.update_from_output = tell_and_update


# -- the scheduler's objects -----------------------------------------------


def is_only_connector(vllm_scheduler: Any, connector: object) -> bool:
    """False under MultiConnector and any other wrapper. A child's configuration does not show its siblings."""
    return getattr(vllm_scheduler, "connector", None) is connector


def defers_frees(vllm_scheduler: Any) -> bool:
    """Whether no step in flight uses a free block (contract G10). A scheduler that does not say so only makes loads wait.

    With `defer_async_loads`, steps go on reading free blocks.
    """
    reads_free_blocks = getattr(vllm_scheduler, "defer_async_loads", False)
    return getattr(vllm_scheduler, "defer_block_free", False) is True and not reads_free_blocks


def has_queue(vllm_scheduler: Any) -> bool:
    """False for a program that calls the hooks in a scheduler's place, and for a plugin's scheduler of its own design."""
    from vllm.v1.core.sched.scheduler import Scheduler

    return isinstance(vllm_scheduler, Scheduler)


def free_places(vllm_scheduler: Any) -> int:
    """How many more requests the batch can take."""
    places = getattr(vllm_scheduler, "max_num_active_reqs", None) or vllm_scheduler.max_num_running_reqs
    return int(places - len(vllm_scheduler.running) - vllm_scheduler.num_waiting_for_streaming_input)


def stop_admissions(manager: "KVCacheManager") -> Callable[[], None]:
    """Let vLLM find no blocks for waiting requests, until the result is called (contract G43).

    A connector can only tell one request to ask later. vLLM then goes on through its whole queue, in each step.
    """
    allocate = manager.allocate_slots
    was_replaced = "allocate_slots" in vars(manager)

    def allocate_if_running(request: "Request", *args: Any, **kwargs: Any) -> Any:
        return allocate(request, *args, **kwargs) if request.status.name == "RUNNING" else None

    def resume() -> None:
        if was_replaced:
            manager.allocate_slots = allocate
        else:
            del manager.allocate_slots

    manager.allocate_slots = allocate_if_running
    return resume


class PoolWatcher(Protocol):
    """See `ConfirmedBlocks`."""

    def allocated(self, block_ids: Sequence[int]) -> None: ...

    def hashed(self, request: "Request", block_ids: Sequence[int], end: int) -> None: ...

    def moved(self, source: int, target: int) -> None: ...


def watch_pool(pool: "BlockPool", watcher: PoolWatcher) -> None:
    """Tell of each allocation and each new hash. No schedule shows the blocks of a step that vLLM took back (contract G34)."""
    get_new_blocks = pool.get_new_blocks
    cache_full_blocks = pool.cache_full_blocks
    cache_partial_block = pool.cache_partial_block
    move_block_hashes = pool.move_block_hashes

    def allocate(*args: Any, **kwargs: Any) -> Any:
        blocks = get_new_blocks(*args, **kwargs)
        watcher.allocated([block.block_id for block in blocks])
        return blocks

    def cache_full(
        request: "Request",
        blocks: Any,
        num_cached_blocks: int,
        num_full_blocks: int,
        block_size: int,
        *rest: Any,
        **more: Any,
    ) -> Any:
        if block_ids := [block.block_id for block in blocks[num_cached_blocks:num_full_blocks]]:
            watcher.hashed(request, block_ids, num_full_blocks * block_size)
        return cache_full_blocks(request, blocks, num_cached_blocks, num_full_blocks, block_size, *rest, **more)

    def cache_partial(request: "Request", block: Any, num_tokens: int, *rest: Any, **more: Any) -> Any:
        before = block.block_hash
        result = cache_partial_block(request, block, num_tokens, *rest, **more)
        if block.block_hash is not before:  # otherwise the block has got a second hash for a part of its content
            watcher.hashed(request, [block.block_id], num_tokens)
        return result

    def move(src_block: Any, dst_block: Any) -> Any:
        watcher.moved(src_block.block_id, dst_block.block_id)
        return move_block_hashes(src_block, dst_block)

    pool.get_new_blocks = allocate
    pool.cache_full_blocks = cache_full
    pool.cache_partial_block = cache_partial
    pool.move_block_hashes = move


def on_reset(
    pool: "BlockPool",
    callback: Callable[[], None] = lambda: None,
    *,
    before: Callable[[], None] = lambda: None,
    refused: Callable[[], None] = lambda: None,
) -> None:
    """Call back whenever vLLM has emptied its prefix cache. Call `before` before each attempt, and `refused` after a refusal.

    No hook tells of a reset that spares the connector, and from 0.34 on such a reset leaves no trace (contract O-03).
    """
    reset = pool.reset_prefix_cache

    def reset_and_tell(*args: Any, **kwargs: Any) -> Any:
        before()
        if done := reset(*args, **kwargs):
            callback()
        else:
            refused()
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


def token_storage(request: "Request") -> Sequence[int]:
    """The list or array behind `all_token_ids`, only for reading. That view would make a Python object of each token."""
    tokens: Sequence[int] = request._all_token_ids  # noqa: SLF001
    return tokens


def count_only_loaded_tokens(request: "Request") -> None:
    """vLLM counts a hit as cached tokens when the load begins. After a load that failed in part, it computes the rest.

    vLLM admits the request again after the load, and `num_computed_tokens` is then what has arrived (contract H-11).
    """
    stats, arrived = request.prefill_stats, request.num_computed_tokens
    if arrived and stats is not None and arrived < min(stats.num_cached_tokens, stats.num_prompt_tokens - 1):
        local = min(stats.num_local_cached_tokens, arrived)
        stats.set(stats.num_prompt_tokens, local, arrived - local)


def local_hit(request: "Request", told: int) -> int:
    """The tokens from vLLM's own cache, at the request's first step.

    vLLM has `told` the connectors only of whole blocks, and may have shortened that hit since. It does not update its own
    count after a preemption.
    """
    stats = request.prefill_stats
    return told if stats is None or request.num_preemptions else int(stats.num_local_cached_tokens)


def let_ask_later(request: "Request") -> None:
    """From 0.36 on, vLLM ignores a connector's answer after a failed load, even "ask again later" (contract R-25).

    Without vLLM's mark, the request is treated as in earlier releases. The ledger still offers it no hit.
    """
    if hasattr(request, "has_failed_kv_load"):
        request.has_failed_kv_load = False


def uncount_loaded_answer(request: "Request") -> None:
    """A preempted request ends while a connector loads its answer's KV. Those tokens must not count as computed.

    Otherwise vLLM caches the load's target as the answer's recurrent state, even if the load never fills it (contract G33).
    """
    request.num_computed_tokens = min(request.num_computed_tokens, request.num_prompt_tokens)

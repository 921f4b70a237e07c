"""Turns calls within vLLM's engine into `Events`, by replacing methods of its objects.

Each method gets one wrapper, also if a MultiConnector has several children of kvledger. `interface.py` checks the names at the
start, and `tests/integration/test_engine_events.py` checks their meaning.
"""

import weakref
from collections.abc import Callable, Collection, Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from kvledger.vllm_glue.free_queue import FreeQueue

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class PoolWatcher(Protocol):
    """See `ConfirmedBlocks`."""

    def allocated(self, block_ids: Sequence[int]) -> None: ...

    def hashed(self, request: "Request", block_ids: Sequence[int], end: int) -> None: ...

    def moved(self, source: int, target: int) -> None: ...


class Events(NamedTuple):
    """The hooks that vLLM lacks. `conformance/upstream/vllm/connector-hooks.md` asks for them."""

    pool: PoolWatcher | None
    """Hears of each allocation and each new hash. None leaves these methods of vLLM alone."""
    computed_nan: Callable[[Collection[str]], None]
    """The next `step_ended` is for a step that has computed NaN for these request ids (`nan_outputs.py`)."""
    step_ended: Callable[["SchedulerOutput | None"], None]
    """The output of this schedule has arrived, and vLLM has not acted on it yet. None is the oldest schedule."""
    before_reset: Callable[[], None]
    after_reset: Callable[[bool], None]
    """With whether vLLM has emptied its prefix cache."""
    before_rank_call: Callable[[Any, tuple[Any, ...]], bool]
    """With the method and its arguments. Returns whether `after_rank_call` shall hear of this call."""
    after_rank_call: Callable[[Any, tuple[Any, ...], bool], None]
    """Also with whether the call has worked."""
    needs_step: Callable[[], bool]
    """Asked after the last request of an engine inside the calling program."""
    holds_blocks: Callable[[], bool]
    """Asked before a reset, which waits while this is true."""
    ended_jobs: Callable[[], int]
    """How many saves and loads have ended so far. The reset gives up if this stops growing."""
    free_queue: FreeQueue | None = None
    """Hears of each block that leaves vLLM's free queue. Only write-back needs this."""


def listen(owner: Any, patch: Callable[..., object], listener: object, *arguments: Any) -> None:
    """Only the first listener installs the patch. The list lives on vLLM's object, so that it ends with that object."""
    listeners = vars(owner).setdefault("kvledger_listeners", {}).setdefault(patch, [])
    if not listeners:
        patch(owner, listeners, *arguments)
    if listener not in listeners:
        listeners.append(listener)


def without_owner(owner: Any, method: str) -> Callable[..., Any]:
    """The method for its own wrapper to call. A cycle through `owner` would keep the model in memory after the engine's end."""
    if method in vars(owner):
        earlier_wrapper: Callable[..., Any] = vars(owner)[method]
        return earlier_wrapper
    owner_class = type(owner)
    weak_owner = weakref.ref(owner)
    return lambda *args, **kwargs: getattr(owner_class, method)(weak_owner(), *args, **kwargs)


def _ids(blocks: Sequence[Any]) -> list[int]:
    return list(map(attrgetter("block_id"), blocks))


def watch_pool(pool: "BlockPool", watchers: list[PoolWatcher]) -> None:  # noqa: C901 - four plain wrappers
    """No schedule shows the blocks of a step that vLLM took back (contract G34)."""
    get_new_blocks = pool.get_new_blocks
    cache_full_blocks = pool.cache_full_blocks
    cache_partial_block = pool.cache_partial_block
    move_block_hashes = pool.move_block_hashes

    def allocate(*args: Any, **kwargs: Any) -> Any:
        blocks = get_new_blocks(*args, **kwargs)
        for watcher in watchers:
            watcher.allocated(_ids(blocks))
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
        if block_ids := _ids(blocks[num_cached_blocks:num_full_blocks]):
            for watcher in watchers:
                watcher.hashed(request, block_ids, num_full_blocks * block_size)
        return cache_full_blocks(request, blocks, num_cached_blocks, num_full_blocks, block_size, *rest, **more)

    def cache_partial(request: "Request", block: Any, num_tokens: int, *rest: Any, **more: Any) -> Any:
        before = block.block_hash
        result = cache_partial_block(request, block, num_tokens, *rest, **more)
        if block.block_hash is not before:  # otherwise the block has got a second hash for a part of its content
            for watcher in watchers:
                watcher.hashed(request, [block.block_id], num_tokens)
        return result

    def move(src_block: Any, dst_block: Any, *rest: Any, **more: Any) -> Any:
        for watcher in watchers:
            watcher.moved(src_block.block_id, dst_block.block_id)
        return move_block_hashes(src_block, dst_block, *rest, **more)

    pool.get_new_blocks = allocate
    pool.cache_full_blocks = cache_full
    pool.cache_partial_block = cache_partial
    pool.move_block_hashes = move


def on_touch(pool: "BlockPool", queues: list[FreeQueue]) -> None:
    """A hit or a pin takes a block out of the free queue, and so may another connector."""
    touch = without_owner(pool, "touch")

    def tell_and_touch(blocks: Sequence[Any], *args: Any, **kwargs: Any) -> Any:
        for queue in queues:
            queue.touched(blocks)
        return touch(blocks, *args, **kwargs)

    pool.touch = tell_and_touch


def reuse_last(pool: "BlockPool", block_ids: Iterable[int]) -> None:
    """Send these blocks to the far end of the free queue when they become free. vLLM would reuse them first, without a hash.

    The patch begins with the first call, which a healthy engine never makes.
    """
    if "kvledger_reused_last" not in vars(pool):
        waiting = pool.kvledger_reused_last = set[int]()
        free_blocks, queue, own_blocks = without_owner(pool, "free_blocks"), pool.free_block_queue, pool.blocks

        def free_and_move(ordered_blocks: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
            blocks = list(ordered_blocks)
            result = free_blocks(blocks, *args, **kwargs)
            for block in blocks if waiting else ():
                if block.block_id in waiting and not block.ref_cnt and block is own_blocks[block.block_id]:
                    waiting.remove(block.block_id)
                    queue.remove(block)
                    queue.append_n([block])
            return result

        pool.free_blocks = free_and_move
    pool.kvledger_reused_last.update(block_id for block_id in block_ids if pool.blocks[block_id].ref_cnt)


def on_step_output(scheduler: Any, listeners: list[Events]) -> None:
    """No hook tells which step has ended. `update_connector_output` also brings the reports of a failed step (contract G35)."""
    update = without_owner(scheduler, "update_from_output")

    def tell_and_update(scheduler_output: "SchedulerOutput", model_runner_output: Any, *args: Any, **more: Any) -> Any:
        counts = model_runner_output.num_nans_in_logits
        with_nan = counts and {request_id for request_id, count in counts.items() if count}
        for events in listeners:
            if with_nan:
                events.computed_nan(with_nan)
            events.step_ended(scheduler_output)
        return update(scheduler_output, model_runner_output, *args, **more)

    scheduler.update_from_output = tell_and_update


def on_reset(pool: "BlockPool", listeners: list[Events]) -> None:
    """No hook tells of a reset that spares the connector, and from 0.34 on such a reset leaves no trace (contract O-03)."""
    reset = without_owner(pool, "reset_prefix_cache")

    def reset_and_tell(*args: Any, **kwargs: Any) -> Any:
        for events in listeners:
            events.before_reset()
        done = reset(*args, **kwargs)
        for events in listeners:
            events.after_reset(bool(done))
        return done

    pool.reset_prefix_cache = reset_and_tell


def on_rank_call(executor: Any, listeners: list[Events]) -> None:
    """No hook tells of new weights or adapters."""
    call = without_owner(executor, "collective_rpc")

    def call_and_tell(
        method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None, *rest: Any, **more: Any
    ) -> Any:
        arguments = (*(args or ()), *(kwargs or {}).values())
        concerned = [events for events in listeners if events.before_rank_call(method, arguments)]
        worked = False
        try:
            result = call(method, timeout, args, kwargs, *rest, **more)
            worked = True
            return result
        finally:
            for events in concerned:
                events.after_rank_call(method, arguments, worked)

    executor.collective_rpc = call_and_tell


class StoppedQueue:
    """Replaces `allocate_slots` until `resume`, so that vLLM finds no blocks for waiting requests (contract G43).

    A lasting wrapper would add a call for each running request to each step.
    """

    def __init__(self, manager: "KVCacheManager") -> None:
        self._manager = manager
        self._allocate = manager.allocate_slots
        self._was_replaced = "allocate_slots" in vars(manager)
        manager.allocate_slots = self

    def __call__(self, request: "Request", *args: Any, **kwargs: Any) -> Any:
        return self._allocate(request, *args, **kwargs) if request.status.name == "RUNNING" else None

    def resume(self) -> None:
        if self._was_replaced:
            self._manager.allocate_slots = self._allocate
        else:
            del self._manager.allocate_slots


def before_each_step(model_runner: Any, callback: Callable[["SchedulerOutput"], None]) -> None:
    """Only `kvledger verify` does this, in a rank. Every executor of vLLM runs its steps through the model runner."""
    run_step = model_runner.execute_model

    def tell_and_run(scheduler_output: "SchedulerOutput", *args: Any, **kwargs: Any) -> Any:
        callback(scheduler_output)
        return run_step(scheduler_output, *args, **kwargs)

    model_runner.execute_model = tell_and_run

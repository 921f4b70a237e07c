"""The scheduler side's view of vLLM, for all that vLLM's connector hooks do not offer."""

import weakref
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypeVar

from kvledger.vllm_glue import patches, reach
from kvledger.vllm_glue.empty_steps import EmptySteps, has_own_process
from kvledger.vllm_glue.idle_reports import IdleReports
from kvledger.vllm_glue.patches import Events, StoppedQueue

if TYPE_CHECKING:
    from vllm.config import LoRAConfig, VllmConfig
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.request import Request

T = TypeVar("T")

UNTOLD = "default"
"""vLLM's version of the weights that it was started with."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The properties of a vLLM engine that kvledger's decisions depend on. They do not change while the engine serves.

    The defaults are cautious: they enable nothing that needs a guarantee from vLLM.
    """

    kv_role: str | None = "kv_both"
    ranks: int = 1
    spans_hosts: bool = False
    """Whether the ranks may be on other hosts than the scheduler, and so may see other files."""
    steps_in_flight: int = 1
    step_tokens: int = 8192
    is_by_priority: bool = False
    has_one_stage: bool = False
    """No pipeline parallelism. A stage may copy a request's state steps later, and no schedule shows that (contract H-25)."""
    steps_alone: bool = False
    """No data parallelism, under which engines that share experts must step together."""
    has_prefix_cache: bool = True
    retention_interval: int | None = 0
    """`--prefix-cache-retention-interval`: a window is kept after each multiple of so many tokens. None means everywhere."""
    numbers_media: bool = False
    """Whether vLLM names media by a counter instead of by their content."""
    hash_algorithm: str = "sha256"
    adapters: "LoRAConfig | None" = None

    # vLLM's scheduler shows the rest only when it binds its cache. `Engine.bind` then replaces `Engine.facts`.
    is_only_connector: bool = False
    """vLLM has no other connector. Such a connector may use a freed block until its hooks of the next step have run."""
    defers_frees: bool = False
    """vLLM frees a block only after the outputs of the steps that use the block (contract G10, G38)."""
    has_queue: bool = False
    """False for a program that calls the hooks in a scheduler's place, and for a plugin's scheduler of its own design."""
    loads_ahead: bool = False
    """Whether the operator wants hits to load before they have a place (`--max-num-inflight-kv-loads`)."""

    @classmethod
    def of(cls, vllm_config: "VllmConfig") -> "Facts":
        scheduler, parallel = vllm_config.scheduler_config, vllm_config.parallel_config
        cache, media = vllm_config.cache_config, vllm_config.model_config.multimodal_config
        stages = parallel.pipeline_parallel_size
        return cls(
            kv_role=vllm_config.kv_transfer_config.kv_role,
            ranks=stages * parallel.tensor_parallel_size * parallel.prefill_context_parallel_size,
            spans_hosts=parallel.nnodes > 1 or parallel.use_ray,
            steps_in_flight=vllm_config.max_concurrent_batches,
            step_tokens=getattr(scheduler, "max_num_scheduled_tokens", None) or scheduler.max_num_batched_tokens,
            is_by_priority=scheduler.policy == "priority",
            has_one_stage=stages == 1,
            steps_alone=parallel.data_parallel_size == 1,
            has_prefix_cache=bool(cache.enable_prefix_caching),
            retention_interval=cache.prefix_cache_retention_interval,
            numbers_media=not cache.enable_prefix_caching and media is not None and media.mm_processor_cache_gb == 0,
            hash_algorithm=str(cache.prefix_caching_hash_algo),
            adapters=vllm_config.lora_config,
        )


class Engine:
    """Stands for vLLM in the scheduler's process, so that the scheduler side need not know vLLM's internals.

    It has the engine's `facts`, sends vLLM's `Events` to the scheduler side, and reaches vLLM's queue and ranks. `core`
    is vLLM's EngineCore, or None if a program runs the scheduler or the hooks by itself.

    The references to the core and the scheduler are weak, because a cycle would keep the model in memory after the
    engine's end.
    """

    _events: Events

    def __init__(self, facts: Facts | None = None, core: Any = None) -> None:
        self.facts = facts or Facts()
        self.has_core = core is not None
        self.has_own_process = has_own_process(core)
        self.pool: BlockPool | None = None
        self._core: Callable[[], Any] = _weak(core)
        self._core_with_version = self._core if self.has_core else None
        self._scheduler: Any = None
        self._manager: Any = None
        self._stopped_queue: StoppedQueue | None = None

    # -- events ------------------------------------------------------------

    def listen(self, events: Events) -> None:
        """Send vLLM's events to these receivers. The events of the pool begin with `bind_pool`, and those of steps with `bind`."""
        self._events = events
        if (core := self._core()) is not None:
            patches.listen(core.model_executor, patches.on_rank_call, events)
            patches.listen(core, EmptySteps, events, self.facts.steps_in_flight, self.facts.steps_alone)

    def bind_pool(self, pool: "BlockPool") -> None:
        self.pool = pool
        patches.listen(pool, patches.on_reset, self._events)
        if self._events.pool is not None:
            patches.listen(pool, patches.watch_pool, self._events.pool)
        if (queue := self._events.free_queue) is not None:
            queue.pool = pool
            patches.listen(pool, patches.watch_pool, queue)
            patches.listen(pool, patches.on_touch, queue)

    def bind(self, manager: "KVCacheManager", connector: object) -> None:
        """Take vLLM's cache manager and scheduler, and complete the `facts`. vLLM makes its cache only after its connector."""
        from vllm.v1.core.sched.scheduler import Scheduler

        self._manager = manager
        if (scheduler := reach.scheduler()) is None:
            return
        self._scheduler = weakref.proxy(scheduler)
        patches.listen(scheduler, patches.on_step_output, self._events)
        has_queue = isinstance(scheduler, Scheduler)
        self.facts = replace(
            self.facts,
            is_only_connector=getattr(scheduler, "connector", None)
            is connector,  # a child's configuration shows no siblings
            defers_frees=getattr(scheduler, "defer_block_free", False) is True,
            has_queue=has_queue,
            loads_ahead=has_queue and bool(getattr(scheduler.scheduler_config, "max_num_inflight_kv_loads", None)),
        )

    def reports_arrived(self) -> None:
        """End the oldest step if a program calls the hooks itself. The ranks' reports are then the only sign of a step's end."""
        if self._scheduler is None:
            self._events.step_ended(None)

    # -- the scheduler's queue and cache -----------------------------------

    def free_places(self) -> int:
        """How many more requests the batch can take. This and `stop_admissions` need `Facts.has_queue`."""
        scheduler = self._scheduler
        places = getattr(scheduler, "max_num_active_reqs", None) or scheduler.max_num_running_reqs
        return int(places - len(scheduler.running) - scheduler.num_waiting_for_streaming_input)

    def stop_admissions(self) -> None:
        """Let vLLM find no blocks for waiting requests until `resume_admissions`, so that it stops going through its queue.

        A hook could only tell one request to ask later, and vLLM would then try all others, in each step.
        """
        if not isinstance(self._manager.allocate_slots, StoppedQueue):
            self._stopped_queue = StoppedQueue(self._manager)

    def resume_admissions(self) -> None:
        if self._stopped_queue is not None:
            self._stopped_queue.resume()
            self._stopped_queue = None

    def blocks_of(self, request_id: str) -> Sequence[Sequence[Any]]:
        """vLLM's own lists of block objects, one for each cache group."""
        return () if self._manager is None else self._manager.get_blocks(request_id).blocks

    def free_before_last_window(self, group: int, request: "Request") -> None:
        """Give back the blocks of a DFlash group that lie before the window at the request's end (contract G28).

        vLLM allocates a window before the end of a connector's hit, but the draft model never reads that much, and so the store
        does not have it. Blocks that stay unloaded could get a hash in vLLM's cache. vLLM's own hits have no such blocks either.
        """
        if self._manager is not None:
            of_group = self._manager.coordinator.single_type_managers[group]
            of_group.remove_skipped_blocks(request.request_id, request.num_tokens)

    # -- the core and its ranks --------------------------------------------

    def weight_version(self) -> str:
        """The version that vLLM was told last. A program may have built its core after its scheduler."""
        if self._core_with_version is None:
            self._core_with_version = _weak(reach.engine_core())
        core = self._core_with_version()
        return UNTOLD if core is None else str(core.get_weight_version())

    def ask_ranks(self, question: Callable[..., T], arguments: tuple[Any, ...], timeout_s: float) -> list[T]:
        """Run `question(worker, *arguments)` in each rank, after the steps in flight (contract G39)."""
        answers: list[T] = self._core().model_executor.collective_rpc(question, timeout_s, arguments)
        return answers

    def report_while_idle(self, last_event: Callable[[], object]) -> IdleReports | None:
        """Start sending metrics while the engine is idle. None for an engine inside a program, which has no idle loop."""
        if not self.has_own_process:
            return None
        reports = IdleReports(self._core(), last_event)
        reports.start()
        return reports

    def is_paused(self) -> bool:
        """Whether vLLM's scheduler is paused. A pause and a sleep stop it before they reset the caches (contract G16)."""
        return bool(self._core().is_scheduler_paused())

    def are_weights_asleep(self) -> bool:
        return "weights" in getattr(self._core().model_executor, "sleeping_tags", ())  # some executors never sleep

    def encoded_media(self) -> Collection[str]:
        """The identifiers of the media whose encoder output vLLM keeps. The cache of an encoder-decoder model keeps none."""
        return getattr(self._core().scheduler.encoder_cache_manager, "cached", ()) if self.has_core else ()


def _weak(core: Any) -> Callable[[], Any]:
    return (lambda: None) if core is None else weakref.ref(core)

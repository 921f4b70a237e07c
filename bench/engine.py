"""An engine without a model: vLLM's own engine loop and scheduler, and both sides of a connector, in one process.

Nothing is computed. The GPU is a timetable, and the connector moves real memory of the right shape. The benchmarks and the
differential test all use this engine, either in real time or in simulated time (`simulated/engine.py`).
"""

import contextlib
import functools
import importlib
import time
import uuid
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput

from bench import simulated_kv
from bench.connectors import CONNECTORS, extra_config
from bench.gpu import Timetable, sleep_until
from bench.harness import IN_TREE, KVLEDGER, RAW
from bench.scheduler import WithoutModel
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger_conformance.engine import compat, hooks
from kvledger_conformance.engine.core import AsyncCore, Workers
from kvledger_conformance.suite import targets

IDLE_STEP_S = 0.001
"""vLLM's engine sleeps so long after a step in which nothing was computed."""
POLL_S = 0.02
"""vLLM polls more often. But results leave a rank only with a step's output, and vLLM's hooks poll once more just before."""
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
    """Of the step that it has launched."""
    failed_blocks: int
    scheduler_cpu_s: float


class Step(NamedTuple):
    """A schedule of vLLM, and the times at which the GPU begins and ends it."""

    output: Any
    begins_at: float
    ends_at: float


def kv_memory(shape: compat.Shape, *, blocks_first: bool = False) -> torch.Tensor:
    """All layers in one allocation, as vLLM makes them. The first index is the layer, whatever the order in memory."""
    block = (*([shape.heads] if shape.heads else []), shape.block_size, 2 * shape.head_size)
    if blocks_first:
        return simulated_kv.memory((shape.num_blocks, len(shape.layers), *block), shape.dtype).transpose(0, 1)
    return simulated_kv.memory((len(shape.layers), shape.num_blocks, *block), shape.dtype)


def grouped_memory(shape: compat.Shape) -> list[torch.Tensor]:
    """One head in each layer. As in vLLM, the layers of different cache groups share their memory."""
    places = shape.places_of(0)
    size = 1 + max(places.values()), shape.num_blocks, 1, shape.slots, shape.cell_floats
    cells = simulated_kv.memory(size, torch.int64)
    return [
        compat.layer_view(cells[at], state=shape.is_state(layer), dtype=shape.dtype) for layer, at in places.items()
    ]


def _nothing(*_arguments: object) -> None:
    pass


class BenchEngine(WithoutModel):
    """Uses the store of `connectors.on_store`. The side `RAW` has no connector. `memory` makes the KV cache of one rank.

    A step takes time in one of two ways. `forward` gets the step's tokens, and holds up the rank as a model on a CPU does.
    `step_s` and `token_s` are the time of a GPU, which computes while the loop goes on.
    """

    clock: Callable[[], float] = time.perf_counter

    def __init__(
        self,
        side: str,
        shape: compat.Shape,
        forward: Callable[[int], None] = _nothing,
        memory: Callable[[compat.Shape], Any] = kv_memory,
        **settings: Any,
    ) -> None:
        self.side, self.shape = side, shape
        self.forward = forward
        self.gpu = Timetable(self.clock)
        self.step_s = self.token_s = 0.0
        """The GPU's time for a step, and for each of its tokens."""
        self.on_step: Callable[[Step], None] = _nothing
        """Hears of each step before the ranks do."""
        self.meanwhile: Callable[[], None] = _nothing
        """Called whenever vLLM would take new requests."""
        self.hit_tokens: dict[str, int] = {}
        """By request, the tokens that it did not compute."""
        self.released_at = 0.0
        """The end of the last turn whose step had KV blocks in use."""
        self.computed_at = 0.0
        """The end of the last turn that launched tokens."""
        self.ranks: list[Any] = []
        """The connector of each rank."""
        self._hooks: list[hooks.Hooks] = []
        self._caches: list[dict[str, torch.Tensor]] = []
        self._is_rank = False
        self._begin_turn()

        extra = extra_config(side, **settings)
        engine_id = uuid.uuid4().hex  # the two sides of vLLM's offloading find their memory by this id
        for number in range(0 if side == RAW else shape.ranks):
            self._add_rank(number, memory(shape), extra, engine_id)

        def make_scheduler() -> Any:
            timed = (__name__, TimedConnector.__name__) if side == KVLEDGER else None
            WithoutModel.__init__(self, side, shape, extra, timed, engine_id)
            return self.scheduler

        with self.as_rank():
            self.core = self._make_core(make_scheduler, Workers(self._launch))
        self._aggregator = self.connector and KVOutputAggregator.from_connector(self.connector, shape.ranks)

    def _add_rank(self, number: int, layers: Any, extra: dict[str, Any], engine_id: str) -> None:
        module, name = CONNECTORS[self.side]
        connector_class = getattr(importlib.import_module(module), name)
        self._caches.append(dict(zip(self.shape.layers, layers, strict=True)))
        with compat.as_rank(number, self.shape), compat.cpu_worker():
            config = compat.make_config(self.shape, name, module, extra, number, engine_id)
            rank = connector_class(config, KVConnectorRole.WORKER, compat.make_cache_config(self.shape, number))
            self._hooks.append(hooks.attach(rank, config, self._caches[-1]))
        self.ranks.append(rank)

    def _make_core(self, make_scheduler: Callable[[], Any], workers: Workers) -> AsyncCore:
        """The scheduler comes first. So kvledger finds no core at its start, and asks for no weights."""
        scheduler = make_scheduler()
        return AsyncCore(scheduler.vllm_config, scheduler, workers)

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

    # -- the loop ------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """Whether vLLM's loop would go on."""
        return bool(self.core.batch_queue or self.scheduler.has_requests())

    def step(self) -> Turn:
        """One turn of vLLM's engine loop. With asynchronous scheduling, a step is answered after the next one is launched."""
        was_idle = not self.is_busy
        self._begin_turn()
        begin = time.thread_time()
        if self.shape.depth > 1:
            self.core.step_with_batch_queue()
        else:
            self.core.step()
        turn = Turn(self._tokens, self._failed_blocks, time.thread_time() - begin - self._ranks_cpu_s)
        if self._held_blocks:
            self.released_at = self.clock()
        if turn.tokens:
            self.computed_at = self.clock()
        self.meanwhile()
        if not turn.tokens and (was_idle or self.scheduler.has_requests()):
            self._rest()
        return turn

    def _begin_turn(self) -> None:
        self._tokens = self._failed_blocks = 0
        self._ranks_cpu_s = 0.0
        self._held_blocks = False

    def _rest(self) -> None:
        time.sleep(IDLE_STEP_S)

    def _launch(self, output: Any) -> Callable[[], Any]:
        """vLLM hands a step to the ranks. Returns the function with which vLLM waits for the step's output."""
        begin = time.thread_time()
        pool = self.scheduler.kv_cache_manager.block_pool
        self._held_blocks = pool.get_num_free_blocks() < self.shape.num_blocks - 1
        self._tokens = output.total_num_scheduled_tokens
        for new in output.scheduled_new_reqs:  # vLLM begins to compute at the first block that did not arrive
            self.hit_tokens.setdefault(new.req_id, new.num_computed_tokens)
        begins_at = max(self.clock(), self.gpu.free_at)
        step = Step(output, begins_at, begins_at + self._seconds_for(self._tokens))
        self.on_step(step)
        sampled = self.sample(output)
        results = self._run_ranks(step)
        self._ranks_cpu_s += time.thread_time() - begin
        return functools.cache(lambda: self._answer(step, sampled, results))

    def _seconds_for(self, tokens: int) -> float:
        return self.step_s + tokens * self.token_s if tokens else 0.0

    def _run_ranks(self, step: Step) -> list[hooks.Results]:
        """The ranks run their hooks one after the other, and `forward` takes its time only once."""
        output, free_before = step.output, self.gpu.free_at

        def forward(number: int) -> None:
            self.gpu.free_at = step.ends_at
            if number == 0 and output.total_num_scheduled_tokens:
                self.forward(output.total_num_scheduled_tokens)

        results = []
        if self.side == RAW:
            forward(0)
        with self.as_rank():
            for number, rank in enumerate(self._hooks):
                self.gpu.free_at = free_before  # a fence covers this step only after the rank's own forward
                own_forward = functools.partial(forward, number)
                results.append(rank.step(output, output.kv_connector_metadata, own_forward, self._before_results))
        self.gpu.free_at = step.ends_at
        return results

    def _before_results(self) -> None:
        """A rank is about to collect the results of its transfers."""

    def _answer(self, step: Step, sampled: dict[str, list[int]], results: list[hooks.Results]) -> Any:
        begin = time.thread_time()
        self._wait_until(step.ends_at)
        told = self._collect(results)
        self._failed_blocks += len(told.invalid_block_ids)
        answer = compat.runner_output(sampled, told)
        self._ranks_cpu_s += time.thread_time() - begin
        return answer

    def _wait_until(self, moment: float) -> None:
        while compat.WORKS_DURING_STEPS and self.clock() + POLL_S < moment:
            time.sleep(POLL_S)
            self.meanwhile()
            for rank in self._hooks:
                rank.poll()
        if self.clock() < moment:
            sleep_until(moment)

    def _collect(self, results: list[hooks.Results]) -> KVConnectorOutput:
        """What the ranks together say of their transfers."""
        told = [of_rank() for of_rank in results]
        if len(told) <= 1:
            return told[0] if told else KVConnectorOutput()
        return self._aggregator.aggregate([compat.runner_output({}, one) for one in told]).kv_connector_output

    # -- for callers ---------------------------------------------------------

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Raises TimeoutError if that takes too long."""
        deadline = time.monotonic() + BOUND_S
        while not is_done():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.side}: still busy after {BOUND_S:g} s")
            self.step()

    def run(self) -> None:
        """Step until vLLM's loop would stop. Raises TimeoutError."""
        self.run_until(lambda: not self.is_busy)

    def await_files(self) -> None:
        """Wait until kvledger has brought its folder up to date, if it has a folder.

        Raises:
            TimeoutError: that took too long.
        """
        ranks = self.ranks if self.side == KVLEDGER else []
        keepers = [keeper for rank in ranks for keeper in rank.rank_side.keepers]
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
        """In vLLM's order: the ranks first, then the scheduler side."""
        if self.side == RAW:
            return
        for rank in self.ranks:
            rank.shutdown()
        self.connector.shutdown()
        if self.side == IN_TREE:  # the conformance suite knows how to end this connector's threads
            ranks = [SimpleNamespace(connector=rank) for rank in self.ranks]
            engine: Any = SimpleNamespace(connector=self.connector, ranks=ranks)
            targets.VLLM.close(engine)

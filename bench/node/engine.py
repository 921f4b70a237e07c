"""vLLM's asynchronous scheduler, ranks and a real store. The GPU is a timetable, and the ranks share this process."""

import gc
import importlib
import random
import tempfile
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import RequestStatus

from bench.connectors import CONNECTORS, extra_config, new_cluster, on_store
from bench.engine import BOUND_S, IDLE_STEP_S, keepers_of, kv_memory
from bench.harness import IN_TREE, KVLEDGER, RAW
from bench.node.gpu import Event, Timetable, sleep_until
from bench.node.models import Model
from bench.scheduler import WithoutModel
from bench.stores import MOONCAKE_EVICTION
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.local_store.attachment import running_local_store
from kvledger.protocol import Kind
from kvledger.worker.fence import Fence
from kvledger_conformance.engine import compat, hooks

STORE_BYTES = 256 << 20
STEP_TOKENS = 8192
POLL_S = 0.02
"""vLLM polls more often. But results leave a rank only with a step's output, and vLLM's hooks poll once more just before."""
_random = random.Random(0)


def tokens(count: int) -> list[int]:
    return _random.choices(range(3, 500), k=count)


def shape_of(model: Model, *, ranks: int, block: int, longest: int, cached: int) -> compat.Shape:
    """An engine whose cache has room for `cached` prompts of `longest` tokens."""
    groups = 2 if model.window else 1
    windows: tuple[int | None, ...] = ()
    if model.window:
        windows = (model.window, None)
    elif model.state:
        windows = (None, compat.STATE)
    return compat.Shape(
        ranks=ranks,
        heads=ranks if ranks > 1 else 0,
        latent=model.latent,
        layers=tuple(f"layer{number}" for number in range(model.layers)),
        windows=windows * (model.layers // 2),
        block_size=block,
        num_blocks=groups * cached * (longest + STEP_TOKENS) // block,
        max_model_len=longest,
        max_num_seqs=256,
        max_num_batched_tokens=STEP_TOKENS,
        depth=2,
    )


class _Step(NamedTuple):
    """A step in flight."""

    ends_at: float
    output: Any
    sampled: dict[str, list[int]]
    results: list[hooks.Results]


class Node(WithoutModel):
    """Each side has its default deployment, which ends with `stack`. The connectors end with the process."""

    def __init__(
        self, stack: ExitStack, side: str, shape: compat.Shape, store_bytes: int = STORE_BYTES, **settings: Any
    ) -> None:
        self.side = side
        self.step_s = self.token_s = 0.0
        """The GPU's time for a step, and for each of its tokens."""
        self.forward: Callable[[], None] = lambda: None
        self.meanwhile: Callable[[], None] = lambda: None
        """Called whenever vLLM would take new requests."""
        self.hit_tokens: dict[str, int] = {}
        self.idle_s: list[float] = []
        """How long the GPU has waited for each step."""
        self.late_s = 0.0
        """How long the GPU has waited in all for steps that directly follow another step."""
        self.saved_blocks = 0
        self.master_address = ""
        self._in_flight: deque[_Step] = deque()
        self._gpu = Timetable()
        self._planned: Any = None
        self._ranks: list[Any] = []
        self._hooks: list[Any] = []
        extra = extra_config(side, **self._start_store(stack, shape.ranks, store_bytes), **settings)
        stack.enter_context(mock.patch("torch.cuda.Event", partial(Event, self._gpu)))
        stack.enter_context(mock.patch.object(MooncakeLedgerConnector, "parts", Parts(record_fence=self._record_fence)))
        stack.enter_context(mock.patch("kvledger.worker.memory.layout.HOST_DEVICES", ()))
        self._memories = [self._add_rank(number, shape, extra) for number in range(0 if side == RAW else shape.ranks)]
        stack.enter_context(compat.as_rank(0, shape))
        super().__init__(side, shape, extra)
        self._aggregator = self.connector and KVOutputAggregator.from_connector(self.connector, shape.ranks)
        gc.freeze()  # as vLLM does

    def _start_store(self, stack: ExitStack, ranks: int, store_bytes: int) -> dict[str, Any]:
        if self.side == IN_TREE:
            self.master_address = stack.enter_context(
                new_cluster(owners=0, master_flags=MOONCAKE_EVICTION)
            ).master_address
            stack.enter_context(
                on_store(self.master_address, mode="embedded", global_segment_size=store_bytes // ranks)
            )
        if self.side != KVLEDGER:
            return {}
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True))
        self.master_address = stack.enter_context(running_local_store(folder, store_bytes)).master_address
        return {"embedded_dir": folder, "embedded_linger_s": 0}

    def _add_rank(self, number: int, shape: compat.Shape, extra: dict[str, Any]) -> object:
        """Returns the rank's KV cache, which the caller must keep alive."""
        module, name = CONNECTORS[self.side]
        connector_class = getattr(importlib.import_module(module), name)
        # As in vLLM, the layers of different cache groups share their memory.
        groups = len(shape.groups)
        memory = kv_memory(replace(shape, heads=1, layers=shape.layers[::groups]))
        memory.zero_()  # nothing is computed, and ranks that are copies pass their comparison only with zeros then
        caches = {
            layer: compat.layer_view(memory[index // groups], state=shape.is_state(index))
            for index, layer in enumerate(shape.layers)
        }
        with compat.as_rank(number, shape):
            config = compat.make_config(shape, name, module, extra, rank=number)
            rank = connector_class(config, KVConnectorRole.WORKER, compat.make_cache_config(shape, number))
            self._hooks.append(hooks.attach(rank, config, caches))
        self._ranks.append(rank)
        return memory

    def _record_fence(self, _device: object) -> Fence:
        event = Event(self._gpu)
        event.record()
        return Fence(event)

    def step(self) -> None:
        """One turn of vLLM's engine loop. The ranks get a step while the GPU still computes the step before."""
        output = self._planned
        self._planned = None
        if output is None and self.scheduler.has_requests():
            output = self.scheduler.schedule()
        if output is not None:
            self._begin(output)
        if len(self._in_flight) == self.shape.depth or (self._in_flight and output is None):
            self._end(self._in_flight.popleft())
        self.meanwhile()
        if output is None or not output.total_num_scheduled_tokens:
            time.sleep(IDLE_STEP_S)

    def _begin(self, output: Any) -> None:
        for new in output.scheduled_new_reqs:
            self.hit_tokens.setdefault(new.req_id, new.num_computed_tokens)
        metadata = output.kv_connector_metadata
        if self.side == KVLEDGER:
            self.saved_blocks += sum(len(job.hashes) for job in metadata.plan.jobs if job.kind is Kind.STORE)
        before = self._gpu.free_at
        ends_at = self._launch(output.total_num_scheduled_tokens)

        def forward() -> None:
            self._gpu.free_at = ends_at
            self.forward()

        results = []
        for rank in self._hooks:
            self._gpu.free_at = before  # a fence covers this step only after the rank's own forward
            results.append(rank.step(output, metadata, forward, lambda: None))
        self._in_flight.append(_Step(ends_at, output, self.sample(output), results))

    def _launch(self, count: int) -> float:
        """Returns the time at which a step of so many tokens ends."""
        if not count:
            return self._gpu.free_at
        self.idle_s.append(max(0.0, time.perf_counter() - self._gpu.free_at))
        if any(step.output.total_num_scheduled_tokens for step in self._in_flight):
            self.late_s += self.idle_s[-1]
        return self._gpu.launch(self.step_s + count * self.token_s)

    def _end(self, step: _Step) -> None:
        while compat.WORKS_DURING_STEPS and time.perf_counter() + POLL_S < step.ends_at:
            time.sleep(POLL_S)
            self.meanwhile()
            for rank in self._hooks:
                rank.poll()
        sleep_until(step.ends_at)
        told = [results() for results in step.results] or [KVConnectorOutput()]
        answers = [compat.runner_output(step.sampled, one) for one in told]
        answer = self._aggregator.aggregate(answers) if len(answers) > 1 else answers[0]
        self.scheduler.update_from_output(step.output, answer)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + BOUND_S
        while not is_done():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.side}: still busy after {BOUND_S:g} s")
            self.step()

    def look_up(self, request: Any) -> None:
        """Stop just before the step that begins the request's load."""

        def is_admitted() -> bool:
            self._planned = self.scheduler.schedule()
            return bool(request.status != RequestStatus.WAITING)

        self.run_until(is_admitted)

    def forget(self) -> None:
        if not self.scheduler.kv_cache_manager.reset_prefix_cache():
            raise RuntimeError(f"{self.side}: vLLM does not reset its prefix cache: blocks are in use")

    def drain(self) -> None:
        """End all requests, transfers and work on the folder."""
        self.run_until(lambda: not self.scheduler.has_requests() and not self._in_flight)
        sides = [rank.rank_side for rank in self._ranks if self.side == KVLEDGER]
        if not all(keeper.wait_idle(BOUND_S) for side in sides for keeper in keepers_of(side)):
            raise TimeoutError(f"{self.side}: still writes files after {BOUND_S:g} s")

    def require_hit(self, request: Any, least: int) -> None:
        """A figure of a miss would look fast."""
        if (hit := self.hit_tokens[request.request_id]) < least:
            raise RuntimeError(f"{self.side}: a request has hit {hit} tokens instead of {least}")

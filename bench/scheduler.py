"""vLLM's real scheduler around a connector's scheduler side, without a model: what the connector costs it, per step.

Every hook that core calls is timed in CPU time of the scheduler's thread. A fast rank is played: every store job is
done when the next step ends. Lookups are off.
"""

import contextlib
import importlib
import itertools
import pickle
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from bench.connectors import CONNECTORS, extra_config
from bench.harness import KVLEDGER, RAW
from bench.prompts import prompt_of
from kvledger.metadata import LedgerMetadata, LedgerWorkerMetadata
from kvledger.protocol import Kind, Report, Result
from kvledger_conformance.engine import compat

in_tree_data = importlib.import_module(f"{compat.IN_TREE}.data")
HOOKS = (
    "may_load_async",
    "on_new_request",
    "get_num_new_matched_tokens",
    "update_state_after_alloc",
    "build_connector_meta",
    "update_connector_output",
    "request_finished",
    "request_finished_all_groups",
    "has_pending_block_frees",
    "has_pending_push_work",
    "get_kv_connector_stats",
    "take_events",
)


@dataclass(frozen=True, slots=True)
class StepCost:
    """What the connector cost in one step."""

    build_s: float
    """CPU seconds in `build_connector_meta`."""
    total_s: float
    """CPU seconds in all hooks."""
    metadata_bytes: int
    """Pickled, as it goes to every rank."""
    whole_s: float
    """CPU seconds of the whole step: vLLM's scheduler, the hooks, and pickling the metadata."""


class WithoutModel:
    """vLLM's scheduler with one side's connector. `extra` is the connector's configuration.

    `connector` names the module and class of a subclass to use instead. The side `RAW` has no connector.
    """

    def __init__(
        self,
        side: str,
        shape: compat.Shape,
        extra: dict[str, Any],
        connector: tuple[str, str] | None = None,
        engine_id: str | None = None,
    ) -> None:
        module, name = connector or CONNECTORS[KVLEDGER if side == RAW else side]
        self.shape = shape
        config = compat.make_config(shape, name, module, extra, engine_id=engine_id)
        if side == RAW:
            config.kv_transfer_config = None
        self.scheduler = compat.make_scheduler(shape, config)
        self.connector = self.scheduler.connector
        self._hasher = compat.make_hasher(shape.block_size)
        self._ids = map(str, itertools.count())

    def request(self, prompt: Sequence[int], max_tokens: int = 1) -> Request:
        """A new request with its block hashes. It has not arrived yet."""
        params = SamplingParams(temperature=0, max_tokens=max_tokens, ignore_eos=True)
        return Request(next(self._ids), list(prompt), params, None, block_hasher=self._hasher)

    def add(self, prompt: Sequence[int], max_tokens: int = 1) -> Request:
        """A request arrives."""
        request = self.request(prompt, max_tokens)
        self.scheduler.add_request(request)
        return request

    def sample(self, output: Any) -> dict[str, list[int]]:
        """The answer to the step that was just built: each request that is due a token gets one."""
        return {r: [7] if compat.samples(self.scheduler.requests[r]) else [] for r in output.num_scheduled_tokens}

    def answer(self, output: Any, told: KVConnectorOutput | None) -> None:
        """End the step that was just built."""
        self.scheduler.update_from_output(output, compat.runner_output(self.sample(output), told))


class BenchScheduler(WithoutModel):
    """A scheduler that measures what its steps cost."""

    def __init__(self, side: str, shape: compat.Shape) -> None:
        # This times the scheduler's work for saves, and has no store to ask.
        super().__init__(side, shape, extra_config(side, enable_lookup=False))
        self._reports: KVConnectorWorkerMetadata | None = None
        self._spent: Counter[str] = Counter()
        for hook in HOOKS:
            if hasattr(self.connector, hook):
                setattr(self.connector, hook, self._timed(hook, getattr(self.connector, hook)))

    def _timed(self, hook: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any, **kwargs: Any) -> Any:
            begin = time.thread_time()
            try:
                return call(*args, **kwargs)
            finally:
                self._spent[hook] += time.thread_time() - begin  # type: ignore[assignment]

        return timed

    def arrive(self, tokens: int, max_tokens: int, shared: int = 0) -> None:
        """As many requests arrive as may run together, each with `tokens` tokens. The first `shared` are the same."""
        prefix = [3] * shared
        for number in range(self.shape.max_num_seqs):
            self.add(prefix + prompt_of(number, tokens - shared), max_tokens)

    def step(self) -> StepCost:
        """One step. The jobs that it issues are reported in the next."""
        begin = time.thread_time()
        output = self.scheduler.schedule()
        metadata = output.kv_connector_metadata
        sent = len(pickle.dumps(metadata, pickle.HIGHEST_PROTOCOL))
        told = KVConnectorOutput(kv_connector_worker_meta=self._reports)
        self.answer(output, told)
        whole_s = time.thread_time() - begin
        self._reports = reports_of(metadata, self.shape.ranks)
        cost = StepCost(self._spent["build_connector_meta"], sum(self._spent.values()), sent, whole_s)
        self._spent.clear()
        return cost

    def close(self) -> None:
        """Also closes the in-tree connector's lookup socket, for which the garbage collector would wait for ever."""
        self.connector.shutdown()
        if in_tree := getattr(self.connector, "connector_scheduler", None):
            in_tree.client.executor.shutdown(wait=True, cancel_futures=True)
            in_tree.client.socket.close(linger=0)
            in_tree.client.ctx.term()


def room_for(requests: int, tokens: int, *, spare_blocks: int = 2, block: int = 16) -> compat.Shape:
    """An engine that computes all prompts in one step, and has `spare_blocks` for the answer of each request."""
    return compat.Shape(
        num_blocks=requests * (tokens // block + spare_blocks) + 1,
        block_size=block,
        max_model_len=1024,
        max_num_seqs=requests,
        max_num_batched_tokens=requests * tokens,
    )


def first_steps(side: str, shape: compat.Shape, tokens: int, steps: int, shared: int = 0) -> list[StepCost]:
    """The step in which prompts of `tokens` tokens arrive, and the steps after it. No request ends in them."""
    with contextlib.closing(BenchScheduler(side, shape)) as scheduler:
        scheduler.arrive(tokens, steps + 1, shared)
        return [scheduler.step() for _ in range(steps)]


def reports_of(metadata: Any, ranks: int = 1) -> KVConnectorWorkerMetadata | None:
    """What the ranks of an engine say, folded by vLLM's aggregator, when each has done every store job of a step."""
    if isinstance(metadata, LedgerMetadata):
        stores = [job for job in metadata.plan.jobs if job.kind is Kind.STORE]
        reports = [Report(job_id=job.job_id, ranks=(r,), result=Result.DONE) for r in range(ranks) for job in stores]
        return LedgerWorkerMetadata.of(reports, []) if reports else None
    if isinstance(metadata, in_tree_data.MooncakeStoreConnectorMetadata):
        ids = [request.store_job_id for request in metadata.requests if request.store_job_id is not None]
        return in_tree_data.MooncakeStoreWorkerMetadata(dict.fromkeys(ids, ranks)) if ids else None
    raise TypeError(f"metadata of an unknown connector: {type(metadata).__name__}")

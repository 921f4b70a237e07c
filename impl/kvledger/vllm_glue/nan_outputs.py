"""Looks for NaN in the final hidden states of each forward pass, whatever format the KV cache has.

A NaN in a token's activations stays in that token's residual stream, so it reaches the last pipeline stage. It does so even if
the cache's format turns it into a number. The rank names such requests in `num_nans_in_logits` of the step's own output. So the
scheduler side knows of them when it gives the verdict on the step's saves.

The wrappers sit on the model runner, because a CUDA graph's replay runs no hook of a module. They add no wait: the GPU reduces
each token to one number, and these numbers reach the host just before vLLM's sampled tokens.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput

from kvledger.runtime.faults import Faults
from kvledger.vllm_glue.interface import check_names
from kvledger.vllm_glue.patches import without_owner


class Batch(NamedTuple):
    """The output of one forward pass."""

    hidden_states: Any
    """A row for each token, and then padding, which may hold anything. Only the last pipeline stage has a tensor here."""
    tokens: int
    request_ids: Sequence[str]
    starts: Any
    """Each request's first row, and then the end of the last request. A tensor if only the device knows these rows."""


class NanSearch:
    """The search in one batch. The constructor only queues work, on the current stream and then on `copy_stream`."""

    def __init__(self, batch: Batch, copy_stream: Any) -> None:
        self._request_ids = batch.request_ids
        self._arrival: Any = None
        peaks = batch.hidden_states[: batch.tokens].flatten(1).amax(dim=1)  # NaN wins, and nothing can overflow
        # These references keep PyTorch from reusing the device's memory while the other stream reads it.
        self._on_device = peaks, batch.starts
        self._on_host = self._on_device if peaks.device.type == "cpu" else self._copy(peaks.device, copy_stream)

    def _copy(self, device: torch.device, copy_stream: Any) -> tuple[Any, Any]:
        """On the compute stream, this copy could make the next forward pass wait behind the large copies of a save."""
        compute_stream = torch.get_device_module(device).current_stream(device)
        copy_stream = copy_stream or compute_stream
        copy_stream.wait_stream(compute_stream)
        torch.accelerator.set_stream(copy_stream)
        try:
            peaks, starts = map(_to_host, self._on_device)
            self._arrival = copy_stream.record_event()
        finally:
            torch.accelerator.set_stream(compute_stream)
        return peaks, starts

    def result(self) -> dict[str, int]:
        """The requests with NaN, and how many of their tokens have it. Call this when vLLM has the step's output."""
        if self._arrival is not None:
            self._arrival.synchronize()  # returns at once, because vLLM has waited for a later copy on that stream
        peaks, starts = self._on_host
        if not peaks.max().isnan():
            return {}
        has_nan = peaks.isnan().tolist()
        rows = zip(self._request_ids, pairwise(map(int, starts)), strict=False)
        return {request_id: count for request_id, (start, end) in rows if (count := sum(has_nan[start:end]))}

    def add_to(self, output: ModelRunnerOutput) -> ModelRunnerOutput:
        if found := self.result():
            of_vllm = output.num_nans_in_logits or {}  # with VLLM_COMPUTE_NANS_IN_LOGITS
            output.num_nans_in_logits = of_vllm | {name: of_vllm.get(name) or count for name, count in found.items()}
        return output


def _to_host(value: Any) -> Any:
    if not isinstance(value, torch.Tensor):
        return value
    return torch.empty(value.shape, dtype=value.dtype, device="cpu", pin_memory=True).copy_(value, non_blocking=True)


class SearchedOutput(AsyncModelRunnerOutput):  # type: ignore[misc]
    """An output that is still on the device, with the search that belongs to it."""

    def __init__(self, output: AsyncModelRunnerOutput, search: NanSearch) -> None:
        self._output = output
        self._search = search

    def get_output(self) -> ModelRunnerOutput:
        return self._search.add_to(self._output.get_output())

    def get_kv_connector_output(self) -> Any:
        return self._output.get_kv_connector_output()


# -- where each runner has its batch --------------------------------------------


def _v1_batch(runner: Any, hidden_states: Any, *_: Any, **__: Any) -> Batch:
    """This runner reuses its list and its buffer in the next step."""
    request_ids = list(runner.input_batch.req_ids)
    starts = runner.query_start_loc.np[: len(request_ids) + 1].tolist()
    return Batch(hidden_states, starts[-1], request_ids, starts)


def _v1_state(runner: Any, *_: Any, **__: Any) -> Batch | None:
    state = runner.execute_model_state
    return None if state is None else _v1_batch(runner, state.hidden_states)


def _v2_batch(runner: Any, hidden_states: Any, input_batch: Any, *_: Any, **__: Any) -> Batch:
    """With adaptive verification, the device divides the draft tokens among the requests."""
    is_adaptive = getattr(runner, "adaptive_verification", None) is not None
    starts = input_batch.query_start_loc.clone() if is_adaptive else input_batch.query_start_loc_np
    return Batch(hidden_states, input_batch.num_tokens, input_batch.req_ids, starts)


def _v2_state(runner: Any) -> Batch | None:
    state = runner.execute_model_state
    return None if state is None else _v2_batch(runner, state.hidden_states, state.input_batch)


class Runner(NamedTuple):
    """How to watch one of vLLM's model runners."""

    batches: Mapping[str, Callable[..., Batch | None]]
    """The methods before which a search begins. Each function gets the runner and the method's arguments."""
    outputs: Sequence[str]
    """The methods that return a step's output."""
    copy_stream: str
    """The attribute with the stream on which vLLM copies that output, if it has one."""
    names: str
    batch_names: str
    """What `check_names` must find in the runner's class, and in its `InputBatch`."""


# `sample` has the tokens of all ranks, in their order, also with prefill context parallelism.
_V2 = Runner(
    {"sample": _v2_batch, "pool": _v2_state},
    ("sample_tokens", "pool"),
    "output_copy_stream",
    "execute_model_state sample(hidden_states,input_batch) sample_tokens>sample pool/1",
    "req_ids num_tokens query_start_loc query_start_loc_np",
)
RUNNERS: Mapping[str, Runner] = {
    "vllm.v1.worker.gpu.model_runner:GPUModelRunner": _V2,
    "vllm.v1.worker.cpu.standalone_model_runner:StandaloneCPUModelRunner": _V2,
    "vllm.v1.worker.gpu_model_runner:GPUModelRunner": Runner(
        {"sample_tokens": _v1_state, "_pool": _v1_batch},
        ("sample_tokens", "_pool"),
        "async_output_copy_stream",
        "execute_model_state input_batch query_start_loc sample_tokens _pool(hidden_states) execute_model>_pool",
        "req_ids",
    ),
}


def names_of(path: str) -> dict[str, str]:
    """What this runner must have. Only a rank checks that, because other processes need not import a runner."""
    kind, module = RUNNERS[path], path.partition(":")[0]
    return {path: kind.names, f"{module}:InputBatch": kind.batch_names, f"{module}:ExecuteModelState": "hidden_states"}


class Watch:
    """Wraps the methods of one model runner. Only the rank's main thread calls them."""

    def __init__(self, runner: Any, kind: Runner) -> None:
        self._runner = weakref.proxy(runner)
        self._copy_stream = kind.copy_stream
        self._faults = Faults("rank")
        self._search: NanSearch | None = None
        for method, batch_of in kind.batches.items():
            setattr(runner, method, partial(self._search_and_call, batch_of, without_owner(runner, method)))
        for method in kind.outputs:
            setattr(runner, method, partial(self._call_and_tell, without_owner(runner, method)))

    def _search_and_call(self, batch_of: Callable[..., Any], call: Callable[..., Any], *args: Any, **more: Any) -> Any:
        with self._faults.contained("the search for NaN"):  # a plugin's subclass of the runner may differ
            batch = batch_of(self._runner, *args, **more)
            if batch is not None and isinstance(batch.hidden_states, torch.Tensor):
                self._search = NanSearch(batch, getattr(self._runner, self._copy_stream, None))
        return call(*args, **more)

    def _call_and_tell(self, call: Callable[..., Any], *args: Any, **more: Any) -> Any:
        try:
            output, search = call(*args, **more), self._search
        finally:
            self._search = None
        if search is None or output is None:
            return output
        return SearchedOutput(output, search) if isinstance(output, AsyncModelRunnerOutput) else search.add_to(output)


def watch_outputs(worker: Any) -> bool:
    """Begin the search in a rank. False if its model runner is none of vLLM's own, or of their subclasses.

    Raises:
        ConfigError: this release of vLLM lacks a name.
    """
    runner: Any = getattr(worker, "model_runner", None)
    classes = (f"{one.__module__}:{one.__name__}" for one in type(runner).__mro__)
    if (path := next(filter(RUNNERS.__contains__, classes), None)) is None:
        return False
    if "kvledger_watch" not in vars(runner):  # a MultiConnector may have several children of kvledger
        check_names(names_of(path))
        runner.kvledger_watch = Watch(runner, RUNNERS[path])
    return True

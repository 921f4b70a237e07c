"""An engine that serves the requests of a trace without a model: vLLM's scheduler, one rank and its KV memory."""

import contextlib
import importlib
import itertools
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.request import Request

from bench import real_kv
from bench.connectors import CONNECTORS, extra_config
from bench.engine import BOUND_S, IDLE_STEP_S, shut_down
from bench.harness import KVLEDGER, RAW
from bench.replay.empty import EmptyConnector
from bench.replay.trace import BLOCK_TOKENS, Arrival
from kvledger_conformance.engine import compat, hooks

BLOCK = 16
SHRINK = BLOCK_TOKENS // BLOCK
"""Every number of tokens is divided by this, so that a block of the trace is a block of vLLM's default size."""
LAYERS, HEADS, REAL_BLOCK_BYTES = 32, 8, 2 << 20
"""Llama 3.1 8B in bfloat16."""
POOL_BLOCKS = 1024
"""Stands for 64 GiB of KV on a GPU."""
STEP_TOKENS = 8192 // SHRINK
FORWARD_S = 0.010
"""A full step sleeps so long in place of a model. A smaller step sleeps its share."""
COMPRESSING = "kvledger with compression"
"""One more side. Its blocks hold the KV of a real model."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The KV memory. With `blocks_first` a block is one address range; vLLM's default is one range for each layer."""

    block_bytes: int = REAL_BLOCK_BYTES // SHRINK
    blocks_first: bool = False

    @property
    def name(self) -> str:
        return "blocks first" if self.blocks_first else "layers first"


@dataclass(slots=True)
class Tally:
    """What an engine has done."""

    hits: int = 0
    """Blocks of prompts that vLLM did not compute."""
    computed_tokens: int = 0
    failed_blocks: int = 0
    """Blocks whose load failed."""
    seconds: float = 0.0
    """Until all requests are answered and all transfers are over."""
    answer_s: float = 0.0
    """Until all requests are answered."""
    scheduler_cpu_s: float = 0.0
    process_cpu_s: float = 0.0
    refused: int = 0
    """Puts of one object that found the store full."""
    stored: int = 0
    late_s: float = 0.0
    """How far the engine was behind the pace at most."""


def shape_for(arrivals: Sequence[Arrival], layout: Layout) -> compat.Shape:
    """An engine that has room for each of the requests."""
    longest = max(len(one.blocks) + one.output_tokens // BLOCK_TOKENS for one in arrivals) + 2
    blocks = max(POOL_BLOCKS, longest + 1)
    return compat.Shape(
        num_blocks=blocks,
        block_size=BLOCK,
        max_model_len=max(blocks // 4, longest) * BLOCK,
        max_num_seqs=STEP_TOKENS,
        max_num_batched_tokens=STEP_TOKENS,
        layers=tuple(f"layer{i}" for i in range(LAYERS)),
        heads=HEADS,
        cell_floats=layout.block_bytes // (LAYERS * HEADS * BLOCK * 2 * torch.float32.itemsize),
    )


class ReplayEngine:
    """Uses the store of `connectors.on_store`. The side `RAW` has no connector."""

    def __init__(self, side: str, arrivals: Sequence[Arrival], layout: Layout) -> None:
        self.side = side
        self._shape = shape = shape_for(arrivals, layout)
        self._hasher = compat.make_hasher(BLOCK)
        self._ids = map(str, itertools.count())
        self._not_begun: set[str] = set()
        compresses, side = side == COMPRESSING, KVLEDGER if side == COMPRESSING else side
        module, name = CONNECTORS.get(side, (EmptyConnector.__module__, EmptyConnector.__name__))
        extra = extra_config(side, **({"compression": "zstd"} if compresses else {}))
        config = compat.make_config(shape, name, module, extra)
        with compat.as_rank(0, shape), compat.cpu_worker():
            if side == RAW:
                config.kv_transfer_config = None
            else:
                cache_config = compat.make_cache_config(shape)
                self._rank = getattr(importlib.import_module(module), name)(
                    config, KVConnectorRole.WORKER, cache_config
                )
                self._caches = _caches(shape, layout, real=compresses)
                self._hooks = hooks.attach(self._rank, config, self._caches)
            self._scheduler = compat.make_scheduler(shape, config)

    def serve(self, arrivals: Sequence[Arrival], tally: Tally, forward_s: float = FORWARD_S) -> None:
        """The requests arrive together at an empty prefix cache. Returns when the engine is idle.

        Raises:
            TimeoutError: the engine is stuck.
            RuntimeError: the idle engine still holds blocks.
        """
        requests = [self._request(arrival) for arrival in arrivals]
        self._not_begun = {request.request_id for request in requests}
        with compat.as_rank(0, self._shape), compat.cpu_worker():
            cpu = time.process_time()
            begin = computed_at = time.perf_counter()
            with _scheduling(tally):
                for request in requests:
                    self._scheduler.add_request(request)
            while self._scheduler.has_requests():
                if self._step(tally, forward_s):
                    computed_at = time.perf_counter()
                elif time.perf_counter() > computed_at + BOUND_S:
                    raise TimeoutError(f"{self.side}: the engine is busy, but has computed nothing for {BOUND_S:g} s")
                elif self._scheduler.has_requests():
                    time.sleep(IDLE_STEP_S)
            tally.seconds += time.perf_counter() - begin
            tally.answer_s += computed_at - begin
            tally.process_cpu_s += time.process_time() - cpu
        if not self._scheduler.kv_cache_manager.reset_prefix_cache():
            raise RuntimeError(f"{self.side}: the engine is idle, but blocks are in use")

    def steady(self, arrivals: Iterator[Arrival], seconds: float, forward_s: float, together: int) -> float:
        """Keep so many requests open for a time, whatever the store does. Returns the seconds for each computed token."""
        tally, begin = Tally(), time.perf_counter()
        with compat.as_rank(0, self._shape), compat.cpu_worker():
            while (took := time.perf_counter() - begin) < seconds:
                while self._scheduler.get_num_unfinished_requests() < together:
                    self._scheduler.add_request(self._request(next(arrivals)))
                if not self._step(tally, forward_s):
                    time.sleep(IDLE_STEP_S)
        return took / max(1, tally.computed_tokens)

    def _request(self, arrival: Arrival) -> Request:
        # The last token stands for the rest behind the full blocks.
        prompt = [*b"".join(block.to_bytes(BLOCK, "little") for block in arrival.blocks), 0]
        params = SamplingParams(temperature=0, max_tokens=max(1, arrival.output_tokens // SHRINK), ignore_eos=True)
        return Request(next(self._ids), prompt, params, None, block_hasher=self._hasher)

    def _step(self, tally: Tally, forward_s: float) -> bool:
        """One turn of vLLM's loop. Returns whether tokens were computed."""
        with _scheduling(tally):
            output = self._scheduler.schedule()
        # vLLM begins to compute a request after its load has ended, at the first block that did not arrive.
        for new in output.scheduled_new_reqs:
            if new.req_id in self._not_begun:
                self._not_begun.remove(new.req_id)
                tally.hits += new.num_computed_tokens // BLOCK
        computing = output.num_scheduled_tokens
        tally.computed_tokens += output.total_num_scheduled_tokens

        def forward() -> None:
            if computing and forward_s:
                time.sleep(forward_s * output.total_num_scheduled_tokens / STEP_TOKENS)

        told: Any = None
        if self.side == RAW:
            forward()
        else:
            told = self._hooks.step(output, output.kv_connector_metadata, forward, lambda: None)()
            tally.failed_blocks += len(told.invalid_block_ids)
        sampled = {r: [7] if compat.samples(self._scheduler.requests[r]) else [] for r in computing}
        with _scheduling(tally):
            self._scheduler.update_from_output(output, compat.runner_output(sampled, told))
        return bool(computing)

    def close(self) -> None:
        if self.side != RAW:
            shut_down(self.side, self._rank, self._scheduler.connector)


def _caches(shape: compat.Shape, layout: Layout, *, real: bool) -> dict[str, torch.Tensor]:
    """All layers in one allocation, as vLLM makes them."""
    outer = (shape.num_blocks, LAYERS) if layout.blocks_first else (LAYERS, shape.num_blocks)
    memory = torch.ones(*outer, HEADS, BLOCK, 2 * shape.cell_floats)
    if real:
        real_kv.fill(memory)
    return dict(zip(shape.layers, memory.unbind(1 if layout.blocks_first else 0), strict=True))


@contextlib.contextmanager
def _scheduling(tally: Tally) -> Iterator[None]:
    begin = time.thread_time()
    yield
    tally.scheduler_cpu_s += time.thread_time() - begin

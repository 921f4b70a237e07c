"""The engine without a model, as it serves the requests of a trace."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from bench import real_kv
from bench.engine import BOUND_S, BenchEngine, kv_memory
from bench.harness import KVLEDGER
from bench.replay.trace import BLOCK_TOKENS, Arrival
from kvledger_conformance.engine import compat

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
    declined: int = 0
    """Hits that kvledger computed, because loads were too slow."""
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


class ReplayEngine(BenchEngine):
    """A full step sleeps `forward_s`. The connector gets `settings`."""

    def __init__(
        self, side: str, arrivals: Sequence[Arrival], layout: Layout, forward_s: float = FORWARD_S, **settings: Any
    ) -> None:
        compresses = side == COMPRESSING

        def memory(shape: compat.Shape) -> torch.Tensor:
            layers = kv_memory(shape, blocks_first=layout.blocks_first)
            if compresses:
                real_kv.fill(layers.transpose(0, 1) if layout.blocks_first else layers)
            return layers

        super().__init__(
            KVLEDGER if compresses else side,
            shape_for(arrivals, layout),
            lambda tokens: time.sleep(forward_s * tokens / STEP_TOKENS),
            memory,
            **({"compression": "zstd"} if compresses else {}),
            **settings,
        )

    def serve(self, arrivals: Sequence[Arrival], tally: Tally) -> None:
        """The requests arrive together at an empty prefix cache. Returns when the engine is idle.

        Raises:
            TimeoutError: the engine is stuck.
            RuntimeError: the idle engine still holds blocks.
        """
        requests = [self.request(*_prompt_and_answer(arrival)) for arrival in arrivals]
        with self.as_rank():
            cpu, thread_cpu = time.process_time(), time.thread_time()
            begin = computed_at = time.perf_counter()
            for request in requests:
                self.scheduler.add_request(request)
            tally.scheduler_cpu_s += time.thread_time() - thread_cpu
            while self.scheduler.has_requests():
                turn = self.step()
                tally.computed_tokens += turn.tokens
                tally.failed_blocks += turn.failed_blocks
                tally.scheduler_cpu_s += turn.scheduler_cpu_s
                if turn.tokens:
                    computed_at = time.perf_counter()
                elif time.perf_counter() > computed_at + BOUND_S:
                    raise TimeoutError(f"{self.side}: the engine is busy, but has computed nothing for {BOUND_S:g} s")
            tally.seconds += time.perf_counter() - begin
            tally.answer_s += computed_at - begin
            tally.process_cpu_s += time.process_time() - cpu
        tally.hits += sum(self.hit_tokens.pop(request.request_id) // BLOCK for request in requests)
        self.forget()

    def steady(self, arrivals: Iterator[Arrival], seconds: float, together: int) -> float:
        """Keep so many requests open for a time, whatever the store does. Returns the seconds for each computed token."""
        tokens, begin = 0, time.perf_counter()
        with self.as_rank():
            while (took := time.perf_counter() - begin) < seconds:
                while self.scheduler.get_num_unfinished_requests() < together:
                    self.add(*_prompt_and_answer(next(arrivals)))
                tokens += self.step().tokens
        return took / max(1, tokens)


def _prompt_and_answer(arrival: Arrival) -> tuple[list[int], int]:
    """The prompt's tokens, and the length of the answer. The last token stands for the rest behind the full blocks."""
    prompt = [*b"".join(block.to_bytes(BLOCK, "little") for block in arrival.blocks), 0]
    return prompt, max(1, arrival.output_tokens // SHRINK)

"""The engine without a model, as it serves the requests of a trace."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from bench.engine import BOUND_S, BenchEngine, grouped_memory, kv_memory
from bench.replay.arrival import BLOCK_TOKENS, Arrival
from bench.replay.models import Model
from kvledger_conformance.engine import compat

BLOCK = 16
SHRINK = BLOCK_TOKENS // BLOCK
"""Every number of tokens is divided by this, so that a block of the trace is a block of vLLM's default size."""
LAYERS, HEADS, REAL_BLOCK_BYTES = 32, 4, 2 << 20
"""Llama 3.1 8B in bfloat16, with half of its heads: a shrunk head needs 512 bytes in each layer to be packed."""
POOL_BLOCKS = 1024
"""Of an engine's own cache, unless a prompt needs more. They stand for 524,288 tokens."""
STEP_TOKENS = 8192 // SHRINK
FORWARD_S = 0.010


@dataclass(frozen=True, slots=True)
class Layout:
    """The KV memory. With `blocks_first` a block is one address range; vLLM's default is one range for each layer."""

    block_bytes: int = REAL_BLOCK_BYTES // SHRINK
    blocks_first: bool = False
    step_tokens = STEP_TOKENS
    real_steps = True

    @property
    def fields(self) -> dict[str, Any]:
        """For `compat.Shape`."""
        cell_floats = self.block_bytes // (LAYERS * HEADS * BLOCK * 2 * torch.float32.itemsize)
        layers = tuple(f"layer{i}" for i in range(LAYERS))
        return {"layers": layers, "heads": HEADS, "cell_floats": cell_floats, "bf16": True}

    def memory(self, shape: compat.Shape) -> Any:
        return kv_memory(shape, blocks_first=self.blocks_first)


class _LoneState(int):
    """`compat.STATE` for a layer with a cache group of its own. Equal windows would be one group."""

    def __eq__(self, other: object) -> bool:
        return other is self or (type(other) is int and other == compat.STATE)

    def __hash__(self) -> int:
        return id(self)


@dataclass(frozen=True, slots=True)
class Scaled:
    """The KV memory of a model's proportions: one layer of full attention, and as many other layers as a prompt's end weighs."""

    model: Model
    equal_groups: bool = False
    """One layer in each cache group, which is slow. The in-tree connector stores each block at the size of the largest group."""
    step_tokens = 8 * STEP_TOKENS
    """Long steps make a replay faster. They change hits only with write-back, which must then save further ahead."""
    real_steps: bool = False
    """Steps of vLLM's usual length, with the same cache."""

    @property
    def fields(self) -> dict[str, Any]:
        """For `compat.Shape`."""
        model = self.model
        window = model.window // SHRINK if model.window else compat.STATE
        others = model.blocks_in(model.end_mib) // max(1, model.window // BLOCK_TOKENS)
        layers = tuple(f"layer{i}" for i in range(1 + others))
        windows = [window] * others
        if self.equal_groups:  # a window that is a few tokens shorter has the same blocks
            windows = [window - i if model.window else _LoneState(compat.STATE) for i in range(others)]
        return {
            "layers": layers,
            "cell_floats": model.block_bytes // (BLOCK * 2 * torch.float32.itemsize),
            "bf16": model.bf16,
            "windows": (None, *windows) if others else (),
        }

    def memory(self, shape: compat.Shape) -> Any:
        return grouped_memory(shape)


@dataclass(slots=True)
class Tally:
    """What an engine has done."""

    hits: int = 0
    """Blocks of prompts that vLLM did not compute."""
    failed_blocks: int = 0
    """Blocks whose load failed."""
    answer_s: float = 0.0
    """Until all requests are answered."""


def shape_for(arrivals: Sequence[Arrival], layout: Layout | Scaled) -> compat.Shape:
    """An engine that has room for each of the requests. A window needs two steps' blocks beside the prompt's blocks."""
    longest = max(len(one.blocks) + one.output_tokens // BLOCK_TOKENS for one in arrivals) + 2
    sliding = {window for window in layout.fields.get("windows", ()) if window is not None}
    beside = 2 * layout.step_tokens // BLOCK + 8
    further_groups = sum(beside if window else 4 for window in list(sliding)[1:])
    blocks = max(POOL_BLOCKS, longest + beside) + further_groups
    return compat.Shape(
        num_blocks=blocks,
        block_size=BLOCK,
        max_model_len=max(blocks // 4, longest) * BLOCK,
        max_num_seqs=STEP_TOKENS,
        max_num_batched_tokens=STEP_TOKENS if layout.real_steps else layout.step_tokens,
        **layout.fields,
    )


def sleeping_engine(side: str, arrivals: Sequence[Arrival], layout: Layout | Scaled, step_s: float) -> BenchEngine:
    """An engine in real time. In place of a model, a full step sleeps `step_s`, and a smaller step sleeps its share."""

    def forward(tokens: int) -> None:
        time.sleep(step_s * tokens / STEP_TOKENS)

    return BenchEngine(side, shape_for(arrivals, layout), forward, layout.memory)


def serve(engine: BenchEngine, arrivals: Sequence[Arrival], tally: Tally) -> None:
    """The requests arrive together. Returns when the engine is idle. Raises TimeoutError if the engine is stuck."""
    requests = [engine.request(*_prompt_and_answer(arrival)) for arrival in arrivals]
    with engine.as_rank():
        begin = engine.clock()
        for request in requests:
            engine.scheduler.add_request(request)
        while engine.is_busy:
            tally.failed_blocks += engine.step().failed_blocks
            if engine.clock() > max(begin, engine.computed_at) + BOUND_S:
                raise TimeoutError(f"{engine.side}: the engine is busy, but has computed nothing for {BOUND_S:g} s")
    tally.answer_s += engine.computed_at - begin
    tally.hits += sum(engine.hit_tokens.pop(request.request_id) // BLOCK for request in requests)


def steady(engine: BenchEngine, arrivals: Iterator[Arrival], seconds: float, together: int) -> float:
    """Keep so many requests open for a time, whatever the store does. Returns the seconds for each computed token."""
    tokens, begin = 0, engine.clock()
    with engine.as_rank():
        while (took := engine.clock() - begin) < seconds:
            while engine.scheduler.get_num_unfinished_requests() < together:
                engine.add(*_prompt_and_answer(next(arrivals)))
            tokens += engine.step().tokens
    return took / max(1, tokens)


def _prompt_and_answer(arrival: Arrival) -> tuple[list[int], int]:
    """The prompt's tokens, and the length of the answer. The last token stands for the rest behind the full blocks."""
    prompt = [*b"".join(block.to_bytes(BLOCK, "little") for block in arrival.blocks), 0]
    return prompt, max(1, arrival.output_tokens // SHRINK)

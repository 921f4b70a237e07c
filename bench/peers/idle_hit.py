"""A hit of 256 MiB on an idle engine, against the floor: a hit in vLLM's own cache, plus one copy of its bytes.

The part `short` has 2,048 tokens of the model of `peers`. The part `long` has 131,072 tokens of a narrower model, with
2 KiB of KV for each token. Three prompts take turns, and the first hit of each does not count. Each hit must cover its
whole prompt, and give the same output as the computed prompt. The engines skip attention while they store the prompts,
but not during a hit. side_by_side.py describes the engines.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from bench.harness import Findings, Options
from bench.peers import side_by_side
from bench.peers.client import first_token, hit_ms, random_prompt
from bench.sides import OWN_CACHE, TITLES, order_of_round
from bench.summary import Summary
from harness.serving import Served

HIT_BYTES = 256 << 20
PROMPTS = 3
"""The prompts take turns, so that no hit finds its bytes in the CPU's caches."""
MEMORY_GIB = 1
COPY_THREADS = 2
COPY = "a copy on two threads"
PAUSE_S = 0.1
SAVE_S = 1.0


class Size(NamedTuple):
    tokens: int
    block: int
    step_tokens: int
    model_config: dict[str, int]


_NARROW = {
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 140_000,
}
SIZES = {"long": Size(131_072, 64, 8192, _NARROW), "short": Size(2048, 32, 512, {})}


def run(options: Options) -> Findings:
    size = SIZES[options.only[0]]
    arguments = (
        f"--max-model-len={size.tokens + 128}",
        f"--block-size={size.block}",
        f"--max-num-batched-tokens={size.step_tokens}",
        f"--kv-cache-memory-bytes={300 << 20}",
        "--worker-extension-cls=bench.peers.quick_prefill.QuickPrefill",
    )
    with side_by_side.engines(options, MEMORY_GIB, *arguments, **size.model_config) as engines:
        times = _measure(engines, size.tokens, options.repetitions(21))
    floors = [own + copy for own, copy in zip(times[TITLES[OWN_CACHE]], times[COPY], strict=True)]
    table = Summary(f"idle engine, a hit of {size.tokens:,} tokens")
    for side, rounds in times.items():
        table.add("time, ms", side, rounds)
    for side in engines:
        table.add_ratio("TTFT against the floor", side, times[side], floors)
    return table.findings()


def _measure(engines: dict[str, Served], tokens: int, rounds: int) -> dict[str, list[float]]:
    """The first hit of each prompt warms the engine up, and does not count."""
    prompts = [random_prompt(seed, tokens) for seed in range(PROMPTS)]
    computed = {}
    for turn, prompt in enumerate(prompts):
        for side, served in engines.items():
            computed[side, turn] = first_token(served, prompt)
        time.sleep(SAVE_S)
    first_side = next(iter(engines))
    copy_ms = _copier()
    times: dict[str, list[float]] = {side: [] for side in (*engines, TITLES[OWN_CACHE], COPY)}
    for number in range(PROMPTS + rounds):
        turn = number % PROMPTS
        for side in order_of_round(engines, number):
            engines[side].forget()
            for column in (side, TITLES[OWN_CACHE]) if side == first_side else (side,):
                time.sleep(PAUSE_S)
                times[column].append(hit_ms(engines[side], prompts[turn], computed[side, turn]))
        time.sleep(PAUSE_S)
        times[COPY].append(copy_ms(turn))
    return {column: values[PROMPTS:] for column, values in times.items()}


def _copier() -> Callable[[int], float]:
    target, *sources = np.ones((1 + PROMPTS, COPY_THREADS, HIT_BYTES // COPY_THREADS), np.uint8)
    pool = ThreadPoolExecutor(COPY_THREADS)

    def copy_ms(turn: int) -> float:
        begin = time.perf_counter()
        list(pool.map(np.copyto, target, sources[turn]))
        return 1000 * (time.perf_counter() - begin)

    return copy_ms

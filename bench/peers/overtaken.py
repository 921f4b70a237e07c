"""A new prompt arrives just after a hit. Does the hit wait for that prompt's prefill?

The prompt arrives 15 ms after the hit. Both have 2,048 tokens, and a step has 512, so a hit that shares one step with
the prefill takes up to a quarter of the later prompt's time. Each hit must cover its whole prompt, and give the same
output as the computed prompt. side_by_side.py describes the engines.

The stand-in for offloading has an advantage here: it copies within a step, so its hit is ready before the next step.
"""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

from bench.harness import Findings, Options
from bench.peers import side_by_side
from bench.peers.answers import Answer
from bench.peers.client import first_token, hit_ms, random_prompt
from bench.sides import OWN_CACHE, TITLES, order_of_round
from bench.summary import Summary
from harness.serving import Served

TOKENS = 2048
LATER_S = 0.015
PAUSE_S = 1.0
"""The saves of the prompt before end in this time."""
MEMORY_GIB = 2
STORED = random_prompt(0, TOKENS)
_seeds = itertools.count(1)


def run(options: Options) -> Findings:
    rounds = options.repetitions(5, 1)
    with side_by_side.engines(options, MEMORY_GIB) as engines:
        computed = {side: first_token(served, STORED) for side, served in engines.items()}
        first_side = next(iter(engines))
        times: dict[str, list[tuple[float, float]]] = {side: [] for side in (*engines, TITLES[OWN_CACHE])}
        for number in range(rounds):
            options.say(f"  round {number + 1} of {rounds}")
            for side in order_of_round(engines, number):
                engines[side].forget()
                times[side].append(_race(engines[side], computed[side]))
                if side == first_side:
                    times[TITLES[OWN_CACHE]].append(_race(engines[side], computed[side]))
    table = Summary("real engine, a hit just before a new prompt")
    for side, pairs in times.items():
        hits, later = zip(*pairs, strict=True)
        table.add("TTFT of the hit, ms", side, hits)
        table.add("TTFT of the later prompt, ms", side, later)
        table.add_ratio("TTFT of the hit, against the later prompt", side, hits, later)
    return table.findings()


def _race(served: Served, computed: Answer) -> tuple[float, float]:
    """The TTFT of the hit and of the later prompt, in ms."""
    new_prompt = random_prompt(next(_seeds), TOKENS)
    time.sleep(PAUSE_S)
    with ThreadPoolExecutor(1) as pool:
        hit = pool.submit(hit_ms, served, STORED, computed)
        time.sleep(LATER_S)
        later = first_token(served, new_prompt)
        return hit.result(), later.ms

"""What a connector costs when many requests arrive in one step."""

import contextlib
import gc
import time

from bench.connectors import on_new_store, on_store
from bench.engine import BOUND_S, BenchEngine
from bench.harness import SIDES, Findings, Options, Row, Samples, alternating
from bench.prompts import prompt_of
from bench.scheduler import first_steps, room_for

PROMPT_TOKENS = 512
REQUESTS = (1000, 100, 10)
SPARE_BLOCKS = 34
"""kvledger pins at most half of the pool. In a smaller pool, kvledger would leave some prompts for later steps."""


def run(options: Options) -> Findings:
    """Rows for each number of requests, and for 100 requests that share the first half of their prompts."""
    found, repetitions = Findings(), options.repetitions(9, 1)
    gc.freeze()  # as vLLM's engine does after its start
    try:
        with on_store():
            for number, shared in [*((number, 0) for number in REQUESTS), (100, PROMPT_TOKENS // 2)]:
                found.measures.extend(sample.measure() for sample in _measure(number, shared, repetitions))
        found.measures.extend(sample.measure() for sample in _with_lookups(options))
    finally:
        gc.unfreeze()
    return found


def _measure(number: int, shared: int, repetitions: int) -> list[Samples]:
    prefix = f", {shared} tokens shared" if shared else ""
    title = f"{number:,} new requests without lookups{prefix}"
    total = Samples(Row(f"{title}: scheduler CPU", "ms"))
    whole = Samples(Row(f"{title}: whole step", "ms"))
    shape = room_for(number, PROMPT_TOKENS, spare_blocks=SPARE_BLOCKS)
    for order in alternating(repetitions):
        for side in order:
            gc.collect()  # no side pays for the garbage of the other side
            (first,) = first_steps(side, shape, PROMPT_TOKENS, 1, shared)
            total.add(side, 1e3 * first.total_s)
            whole.add(side, 1e3 * first.whole_s)
    return [total, whole]


def _with_lookups(options: Options) -> list[Samples]:
    """With each connector's defaults, so every prompt is looked up in a real store. A burst misses, and then hits."""
    numbers, rows, sent = REQUESTS[-1:] if options.quick else REQUESTS, [], 0
    shape = room_for(max(numbers), PROMPT_TOKENS, spare_blocks=SPARE_BLOCKS)
    with on_new_store(2 << 30), contextlib.ExitStack() as stack:
        engines = {side: stack.enter_context(contextlib.closing(BenchEngine(side, shape))) for side in SIDES}
        for number in numbers:
            options.say(f"  {number} requests with lookups")
            title = f"{number:,} new requests with lookups"
            misses = Samples(Row(f"{title}: all are scheduled", "ms"))
            hits = Samples(Row(f"{title} that hit: all are loaded and scheduled", "ms"))
            loaded = Samples(Row(f"{title} that hit: tokens loaded", "%", "higher"))
            rows += [misses, hits, loaded]
            for order in alternating(options.repetitions(3 if number > 100 else 9, 1)):
                prompts = [prompt_of(sent + i, PROMPT_TOKENS) for i in range(number)]
                sent += number
                for side in order:
                    engine = engines[side]
                    misses.add(side, 1e3 * _seconds_to_schedule(engine, prompts))
                    engine.forget()
                    engine.hit_tokens.clear()
                    hits.add(side, 1e3 * _seconds_to_schedule(engine, prompts))
                    loaded.add(side, 100 * sum(engine.hit_tokens.values()) / (number * PROMPT_TOKENS))
    return rows


def _seconds_to_schedule(engine: BenchEngine, prompts: list[list[int]]) -> float:
    """Elapsed time, because a lookup waits. The stores end after the measurement."""
    gc.collect()
    begin = time.perf_counter()
    for prompt in prompts:
        engine.add(prompt)
    while engine.scheduler.has_unfinished_requests():
        if time.perf_counter() > begin + BOUND_S:
            raise TimeoutError(f"{engine.side}: requests still wait after {BOUND_S:g} s")
        engine.step()
    seconds = time.perf_counter() - begin
    engine.run()
    return seconds

"""What a connector costs when many requests arrive in one step, and in the decode steps after it."""

import gc

from bench.connectors import on_store
from bench.harness import Findings, Options, Row, Samples, alternating
from bench.scheduler import first_steps, room_for

PROMPT_TOKENS = 512
STEPS_AFTER = 8
"""Decode steps after the burst that are counted with it."""
REQUESTS = (1000, 300, 100, 10)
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
    finally:
        gc.unfreeze()
    return found


def _measure(number: int, shared: int, repetitions: int) -> list[Samples]:
    prefix = f", {shared} tokens shared" if shared else ""
    title = f"{number:,} new requests of {PROMPT_TOKENS} tokens in one step{prefix}"
    after = f"the {STEPS_AFTER} decode steps after {number:,} new requests{prefix}"
    build = Samples(Row(f"{title}: build", "ms", wanted="ratio ≥ 3"))
    total = Samples(Row(f"{title}: scheduler CPU", "ms", wanted="ratio ≥ 3"))
    total_after = Samples(Row(f"{after}: scheduler CPU", "ms", wanted="ratio ≥ 3"))
    whole = Samples(Row(f"{title}: whole step", "ms", wanted="ratio ≥ 1"))
    whole_after = Samples(Row(f"{after}: whole steps", "ms", wanted="ratio ≥ 1"))
    size = Samples(Row(f"{title}: metadata", "bytes", wanted="ratio ≥ 10"))
    size_after = Samples(Row(f"{after}: metadata", "bytes", wanted="ratio ≥ 10"))
    shape = room_for(number, PROMPT_TOKENS, spare_blocks=SPARE_BLOCKS)
    for order in alternating(repetitions):
        for side in order:
            gc.collect()  # no side pays for the garbage of the other side
            first, *rest = first_steps(side, shape, PROMPT_TOKENS, 1 + STEPS_AFTER, shared)
            build.add(side, 1e3 * first.build_s)
            total.add(side, 1e3 * first.total_s)
            whole.add(side, 1e3 * first.whole_s)
            whole_after.add(side, 1e3 * sum(step.whole_s for step in rest))
            size.add(side, first.metadata_bytes)
            total_after.add(side, 1e3 * sum(step.total_s for step in rest))
            size_after.add(side, sum(step.metadata_bytes for step in rest))
    return [build, total, whole, total_after, whole_after, size, size_after]

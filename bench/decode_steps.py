"""What a connector costs a decode step in which nothing has to be stored, by number of running requests.

Only the connector's hooks are timed, without a store and therefore without lookups. `burst` includes the lookups.
"""

import statistics
from contextlib import ExitStack, closing

from bench.connectors import on_store
from bench.harness import SIDES, Curve, Findings, Options, Row, Samples, alternating
from bench.scheduler import BenchScheduler, room_for

BLOCK = 32
PROMPT_TOKENS = 3 * BLOCK
SETTLE_STEPS = 16
"""The prefill, and the steps over which its stores are spread."""
STEPS = 20
"""Decode steps of one repetition; their median counts."""
MAX_STEPS = 800
REQUESTS = (64, 128, 256, 512, 1024)
IN_TABLE = (128, 512)


def run(options: Options) -> Findings:
    """Rows for two numbers of requests, and the curve over all numbers."""
    numbers = REQUESTS[1::2] if options.quick else REQUESTS
    y_name = "scheduler CPU of an idle decode step, ms"
    curve = Curve("cost-by-requests", "running requests", y_name, log_x=True, log_y=True)
    found = Findings(curves=[curve])
    with on_store():
        for number in numbers:
            cost = _measure(number, options.repetitions(9, 3))
            curve.add(number, cost.medians())
            if number in IN_TABLE:
                found.measures.append(cost.measure())
    return found


def _measure(number: int, repetitions: int) -> Samples:
    cost = Samples(Row(f"scheduler CPU per step, {number:,} idle decodes", "ms"))
    shape = room_for(number, PROMPT_TOKENS, spare_blocks=MAX_STEPS // BLOCK + 1, block=BLOCK)
    with ExitStack() as stack:
        schedulers = {side: stack.enter_context(closing(BenchScheduler(side, shape))) for side in SIDES}
        for scheduler in schedulers.values():
            scheduler.arrive(PROMPT_TOKENS, MAX_STEPS)
            for _ in range(SETTLE_STEPS):
                scheduler.step()
        for order in alternating(repetitions):
            for side in order:
                steps = [schedulers[side].step() for _ in range(STEPS)]
                cost.add(side, 1e3 * statistics.median(step.total_s for step in steps))
    return cost

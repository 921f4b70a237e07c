"""How far one scheduler goes: 10,000 running requests, a context of a million tokens, 64 ranks.

Only the connector's hooks are timed, without a store and therefore without lookups. `burst` includes the lookups. Once
a second, kvledger visits all requests for its metrics. The median for 10,000 requests includes that visit if vLLM's own
step takes half a second or more.
"""

import gc
import statistics
import tracemalloc
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import kvledger
from bench.connectors import on_store
from bench.harness import KVLEDGER, SIDES, Curve, Findings, Options, Row, Samples, alternating
from bench.scheduler import BenchScheduler, first_steps, room_for
from kvledger_conformance.engine import compat

BLOCK = 16
REQUESTS = 10_000
PROMPT_BLOCKS = 4
SETTLE_STEPS = 24
"""The prefill, and the steps over which its stores are spread."""
STEPS = 10
TOKENS, CHUNK = 1_000_000, 8192
RANKS = (1, 8, 64)
ARRIVING, ARRIVING_TOKENS = 100, 512


def run(options: Options) -> Findings:
    """Rows for each of the three, a curve by context and one by ranks."""
    found = Findings()
    with on_store():
        _live(found)
        _context(found)
        _ranks(found, options.repetitions(5, 1))
    return found


def _live(found: Findings) -> None:
    """Steps in which all requests decode, and the memory that kvledger has then."""
    cost = Samples(Row(f"scheduler CPU per step, {REQUESTS:,} idle decodes", "ms"))
    memory = Samples(Row(f"memory of the scheduler side, {REQUESTS:,} requests of {PROMPT_BLOCKS} blocks", "MiB"))
    shape = room_for(REQUESTS, PROMPT_BLOCKS * BLOCK, spare_blocks=6)
    for side in SIDES:
        with closing(BenchScheduler(side, shape)) as scheduler, ExitStack() as stack:
            if side == KVLEDGER:
                tracemalloc.start()
                stack.callback(tracemalloc.stop)
            scheduler.arrive(PROMPT_BLOCKS * BLOCK, 80)
            for _ in range(SETTLE_STEPS):
                scheduler.step()
            if side == KVLEDGER:
                memory.add(side, _allocated_by_kvledger() / (1 << 20))
                tracemalloc.stop()
            cost.add(side, 1e3 * statistics.median(scheduler.step().total_s for _ in range(STEPS)))
    found.measures.extend([cost.measure(), memory.measure()])


def _allocated_by_kvledger() -> int:
    """Bytes that are alive and were asked for by its code."""
    gc.collect()
    mine = tracemalloc.Filter(True, str(Path(kvledger.__file__).parent / "*"))
    return sum(line.size for line in tracemalloc.take_snapshot().filter_traces([mine]).statistics("filename"))


def _context(found: Findings) -> None:
    """One prompt, chunk by chunk."""
    last = Samples(Row(f"scheduler CPU of the last steps of a prompt of {TOKENS:,} tokens", "ms"))
    shape = compat.Shape(
        num_blocks=2 * TOKENS // BLOCK,
        block_size=BLOCK,
        max_model_len=TOKENS + CHUNK,
        max_num_seqs=1,
        max_num_batched_tokens=CHUNK,
    )
    y_name = f"scheduler CPU of a step of {CHUNK:,} tokens, ms"
    x = [float(CHUNK * i) for i in range(0, TOKENS // CHUNK, STEPS)]
    curve = Curve("cost-to-a-million-tokens", "tokens computed before the step", y_name, x)
    for side in SIDES:
        costs = [1e3 * step.total_s for step in first_steps(side, shape, TOKENS, TOKENS // CHUNK)]
        last.add(side, statistics.median(costs[-STEPS:]))
        curve.series[side] = [statistics.median(costs[i : i + STEPS]) for i in range(0, len(costs), STEPS)]
    found.measures.append(last.measure())
    found.curves.append(curve)


def _ranks(found: Findings, repetitions: int) -> None:
    """Requests arrive in one step, and every rank reports each of their jobs."""
    curve = Curve("cost-by-ranks", "ranks", f"scheduler CPU until {ARRIVING} prompts are stored, ms", log_x=True)
    for ranks in RANKS:
        cost = Samples(Row(f"scheduler CPU for {ARRIVING} new requests, {ranks} ranks", "ms"))
        shape = replace(room_for(ARRIVING, ARRIVING_TOKENS), ranks=ranks, heads=max(RANKS))
        for order in alternating(repetitions):
            for side in order:
                cost.add(side, 1e3 * sum(step.total_s for step in first_steps(side, shape, ARRIVING_TOKENS, 6)))
        found.measures.append(cost.measure())
        curve.add(ranks, cost.medians())
    found.curves.append(curve)

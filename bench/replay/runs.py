"""`replay`: the share of a trace's prompt tokens that engines compute, by the size of their store.

vLLM's scheduler, the connectors and the store are real, and each connector's master has that connector's defaults. The
model is simulated, with the proportions of a published one. Each figure is a single replay in the simulated time of
`bench/simulated`. Threads and the master remain real, so repeated replays differ by up to 1.3 points with a small
store, and a slow machine may favour kvledger by some tenths of a point.

- Each request goes to a random engine, or with `--routing session` to its session's engine. Each engine has a local
  prefix cache of 524,288 tokens, or of the longest prompt. With Llama, two engines' caches hold 478 GiB for the
  published agents, and 320 GiB for the chats.
- The engines take turns. The clock jumps to each request's timestamp, and moves 2 ms for each 512 computed tokens. It
  also waits for kvledger's removal of old states.
- Copies take no simulated time. kvledger has `decline_slow_loads: false`, because it would measure their real time. The
  in-tree connector never declines a hit.
- Token counts are divided by 32. A block has 20 KiB, so that Mooncake rounds it up by the same share as a real block.
  Beside a recurrent state it has 8.5 KiB, and the state is larger in the model's proportion.
- Attention's KV is bf16, and packs as real KV does. States and the FP8 KV of Nemotron 3 do not pack.
- A step stands for 65,536 tokens, which makes a replay faster. Write-back must save a few steps ahead, so it gets
  vLLM's usual 8,192 tokens, with the same cache. Its copies are real, and pin their blocks for two steps. A model with
  recurrent state writes through under either policy, so any difference there is noise.
- In the part `folder`, the memory is emptied after each request, so that hits come from the disk tier.
- A failed load is no hit. The requests of `--warm-up` only fill the store, and their hits do not count.
- The columns `plan` show what `kvledger plan` predicts. Its "endless store" is an unlimited cache.
"""

import os
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from bench import commits
from bench.harness import COMPUTED_SHARE, IN_TREE, KVLEDGER, RAW, Curve, Findings, Options
from bench.replay import cost
from bench.replay.arrival import BLOCK_TOKENS
from bench.replay.engine import Scaled, shape_for
from bench.replay.fleet import Case
from bench.replay.models import MODELS
from bench.replay.trace import Trace
from harness.children import run_module
from kvledger.analysis.sizing.fleet import Fleet
from kvledger.analysis.sizing.period import Period
from kvledger.cache.packed_size import GAIN
from kvledger.scheduler.request_log.format import Facts

PLANNED, PLANNED_BACK, ENDLESS = CALCULATED = "plan, memory", "plan, write-back", "plan, endless store"
"""The columns that `kvledger plan` calculates."""
WRITE_BACK = "kvledger, write-back"
NO_STORE = "no store"
"""The column of engines without a connector. One replay serves all sizes."""


class Run(NamedTuple):
    """One cell of the table. `commit` names another kvledger than the checkout's."""

    gib: int
    column: str
    case: Case
    commit: str | None = None


def run(trace: Trace, options: Options) -> Findings:
    parts = options.only or ("memory", "folder", "compression", "cost")
    runs = [*_runs_without_store(options, parts), *_runs(options, parts)]
    tallies = _replay_all(runs, trace, options)
    found = Findings(notes={"trace": {"name": trace.name, "requests": len(trace.arrivals), "warm_up": options.warm_up}})
    found.notes["trace"]["routing"] = options.routing
    found.notes["replays"] = [
        one._asdict() | asdict(one.case) | tally for one, tally in zip(runs, tallies, strict=True)
    ]
    for replay in found.notes["replays"]:
        del replay["case"]
    for model in dict.fromkeys(one.case.model for one in runs):
        mine = [(one, tally["hits"]) for one, tally in zip(runs, tallies, strict=True) if one.case.model == model]
        found.curves.append(_curve(model, mine, trace, options))
    if runs:
        found.tables.extend(_tables(found.curves, trace, options))
    if "cost" in parts:
        found.measures.extend(cost.measure(trace.arrivals, options))
    return found


def _runs_without_store(options: Options, parts: Sequence[str]) -> Iterator[Run]:
    if "no_store" in parts:
        for name in options.models or MODELS:
            yield Run(
                0, NO_STORE, Case(side=RAW, model=name, blocks=0, engines=options.engines, warm_up=options.warm_up)
            )


def _sizes_gib(name: str, options: Options) -> Sequence[int]:
    return options.sizes or MODELS[name].sizes_gib[-1 if options.quick or options.largest else 0 :]


def _runs(options: Options, parts: Sequence[str]) -> Iterator[Run]:
    for name in options.models or MODELS:
        model = MODELS[name]
        for gib in _sizes_gib(name, options):
            blocks = model.blocks_in(1024 * gib)
            case = Case(side=KVLEDGER, model=name, blocks=blocks, engines=options.engines, warm_up=options.warm_up)
            if "memory" in parts:
                yield Run(gib, "in-tree, memory", replace(case, side=IN_TREE))
            for tier in ("memory", "folder"):
                if tier in parts:
                    for commit in dict.fromkeys([options.against, None]):
                        yield Run(gib, f"{commit or KVLEDGER}, {tier}", replace(case, folder=tier == "folder"), commit)
            if "write_back" in parts:
                yield Run(gib, WRITE_BACK, replace(case, write_back=True))
            if "compression" in parts and model.bf16:
                yield Run(gib, "kvledger, not packed", replace(case, compression="off"))


def _replay_all(runs: Sequence[Run], trace: Trace, options: Options) -> list[dict[str, Any]]:
    """A replay counts hits and measures no time, so each core runs one."""
    arrivals = [(one.at_s, list(one.blocks)) for one in trace.arrivals]
    targets = trace.targets(options.routing, options.engines)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        if options.against:
            commits.unpack(options.against, Path(folder))

        def replay(number: int, one: Run) -> dict[str, Any]:
            title = f"  {number + 1} of {len(runs)}, {one.case.model}, {one.gib} GiB, {one.column}"
            tally = run_module(
                "bench.replay.fleet",
                {"case": asdict(one.case), "arrivals": arrivals, "targets": targets},
                Path(folder, f"replay{number}"),
                commits.variables(Path(folder) if one.commit else commits.ROOT),
                lambda event: options.say(f"{title}: {event['requests']:,} of {len(arrivals):,} requests"),
            )
            failed = f"; loads of {tally['failed_blocks']:,} blocks failed" if tally["failed_blocks"] else ""
            options.say(f"{title}: {_computed(tally['hits'], trace, options):.1f} % computed{failed}")
            return tally

        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            return list(pool.map(replay, range(len(runs)), runs))


def _computed(hit_blocks: int, trace: Trace, options: Options) -> float:
    """The percentage of the prompts' tokens that did not hit."""
    tokens = sum(one.tokens for one in trace.arrivals[int(options.warm_up * len(trace.arrivals)) :])
    return 100 * (1 - hit_blocks * BLOCK_TOKENS / tokens)


def _curve(name: str, hits: Sequence[tuple[Run, int]], trace: Trace, options: Options) -> Curve:
    model = MODELS[name]
    curve = Curve(name, f"{model.title}: size of the store, GiB", COMPUTED_SHARE, log_x=True)
    gain = GAIN if model.bf16 else 1.0
    facts = Facts(
        token_bytes=model.token_kib * 2**10 / gain,
        state_bytes=model.end_mib * 2**20 / (gain if model.window else 1.0),
        cache_size=shape_for(trace.arrivals, Scaled(model)).num_blocks,
        cache_per_token=1 / BLOCK_TOKENS,
        cache_per_state=model.window // BLOCK_TOKENS or bool(model.end_mib),
    )
    traffic = trace.traffic()
    period = Period(traffic.at_s, int(options.warm_up * traffic.count))
    fleet = Fleet(traffic, trace.targets(options.routing, options.engines), lambda _: facts, period)
    for gib in _sizes_gib(name, options):
        measured = {one.column: _computed(count, trace, options) for one, count in hits if one.gib in (0, gib)}
        hit_rates = {PLANNED: fleet.outcome("memory", gib << 30).hit_rate, ENDLESS: fleet.unlimited.hit_rate}
        if WRITE_BACK in measured:
            hit_rates[PLANNED_BACK] = fleet.outcome("memory", gib << 30, write_back=True).hit_rate
        curve.add(gib, measured | {column: 100 * (1 - rate) for column, rate in hit_rates.items()})
    return curve


def _tables(curves: Sequence[Curve], trace: Trace, options: Options) -> list[str]:
    measured = dict.fromkeys(name for curve in curves for name in curve.series if name not in CALCULATED)
    columns = [*measured, *(name for name in CALCULATED if name in curves[0].series)]
    lines = [f"| model | store | {' | '.join(columns)} |", f"| --- |{' ---: |' * (1 + len(columns))}"]
    for curve in curves:
        for row, gib in enumerate(curve.x):
            cells = [f"{curve.series[name][row]:.1f}" if name in curve.series else "" for name in columns]
            lines.append(f"| {MODELS[curve.name].title} | {gib:,.0f} GiB | {' | '.join(cells)} |")
    routed = "by session" if options.routing == "session" else "at random"
    sentence = (
        f"`replay` sends {len(trace.arrivals):,} requests of {trace.name} to {options.engines} engines, {routed}. "
        "The figures are the percentage of prompt tokens that are computed, so less is better."
    )
    if options.warm_up:
        sentence += f" The first {100 * options.warm_up:g} % of the requests only warm the store up."
    return ["## Tokens computed for a trace", sentence, "\n".join(lines)]

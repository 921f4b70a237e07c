"""Which replays run, and the tables and plots of the prompt tokens that they computed."""

import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness import IN_TREE, KVLEDGER, Curve, Findings, Options
from bench.replay import caches, cost
from bench.replay.engine import Scaled, shape_for
from bench.replay.fleet import Case
from bench.replay.models import MODELS
from bench.replay.trace import BLOCK_TOKENS, Trace
from harness.children import run_module

ROOT = Path(__file__).parents[2]
IDEAL = {"LRU cache, no states": caches.lru_hits, "perfect cache, no states": caches.perfect_hits}
"""They are as large as the store and the engines' own caches together."""


class Run(NamedTuple):
    """One cell of the table. `commit` names another kvledger than the checkout's."""

    gib: int
    column: str
    case: Case
    commit: str | None = None


def run(trace: Trace, options: Options) -> Findings:
    parts = options.only or ("memory", "folder", "compression", "cost")
    runs = list(_runs(options, parts))
    tallies = _replay_all(runs, trace, options)
    found = Findings(notes={"trace": {"name": trace.name, "requests": len(trace.arrivals)}})
    found.notes["replays"] = [
        one._asdict() | asdict(one.case) | tally for one, tally in zip(runs, tallies, strict=True)
    ]
    for replay in found.notes["replays"]:
        del replay["case"]
    for model in dict.fromkeys(one.case.model for one in runs):
        mine = [(one, tally["hits"]) for one, tally in zip(runs, tallies, strict=True) if one.case.model == model]
        found.curves.append(_curve(model, mine, trace))
    if runs:
        found.tables.extend(_tables(found.curves, trace, options))
    if "cost" in parts:
        found.measures.extend(cost.measure(trace.arrivals, options))
    return found


def _runs(options: Options, parts: Sequence[str]) -> Iterator[Run]:
    for name in options.models or MODELS:
        model = MODELS[name]
        for gib in options.sizes or model.sizes_gib[-1 if options.quick else 0 :]:
            case = Case(side=KVLEDGER, model=name, blocks=model.blocks_in(1024 * gib), engines=options.engines)
            if "memory" in parts:
                yield Run(gib, "in-tree, memory", replace(case, side=IN_TREE))
            for tier in ("memory", "folder"):
                if tier in parts:
                    for commit in dict.fromkeys([options.against, None]):
                        yield Run(gib, f"{commit or KVLEDGER}, {tier}", replace(case, folder=tier == "folder"), commit)
            if "compression" in parts and not model.end_mib:  # no real states are at hand
                yield Run(gib, "kvledger, compressed", replace(case, compression=True))


def _replay_all(runs: Sequence[Run], trace: Trace, options: Options) -> list[dict[str, Any]]:
    """A replay counts hits and measures no time, so each core runs one."""
    arrivals = [(one.at_s, list(one.blocks)) for one in trace.arrivals]
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        if options.against:  # with its own harness, which imports modules that later commits may have moved
            archive = subprocess.run(
                ["git", "archive", options.against, "impl", "harness"], cwd=ROOT, capture_output=True, check=True
            )
            subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)

        def replay(number: int, one: Run) -> dict[str, Any]:
            title = f"  {number + 1} of {len(runs)}, {one.case.model}, {one.gib} GiB, {one.column}"
            paths = [*([f"{folder}/impl", folder] if one.commit else []), str(ROOT), str(ROOT / "conformance")]
            tally = run_module(
                "bench.replay.fleet",
                {"case": asdict(one.case), "arrivals": arrivals},
                Path(folder, f"replay{number}"),
                {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "PYTHONSAFEPATH": "1"},
                lambda event: options.say(f"{title}: {event['requests']:,} of {len(arrivals):,} requests"),
            )
            failed = f"; loads of {tally['failed_blocks']:,} blocks failed" if tally["failed_blocks"] else ""
            options.say(f"{title}: {_computed(tally['hits'], trace):.1f} % computed{failed}")
            return tally

        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            return list(pool.map(replay, range(len(runs)), runs))


def _computed(hit_blocks: int, trace: Trace) -> float:
    """The percentage of the prompts' tokens that did not hit."""
    tokens = sum(len(one.blocks) * BLOCK_TOKENS + one.rest_tokens for one in trace.arrivals)
    return 100 * (1 - hit_blocks * BLOCK_TOKENS / tokens)


def _curve(model: str, hits: Sequence[tuple[Run, int]], trace: Trace) -> Curve:
    curve = Curve(model, f"{MODELS[model].title}: size of the store, GiB", "prompt tokens computed, %", log_x=True)
    prompts = [one.blocks for one in trace.arrivals]
    for gib, case in {one.gib: one.case for one, _ in hits}.items():
        counts = {one.column: count for one, count in hits if one.gib == gib}
        room = case.blocks + case.engines * shape_for(trace.arrivals, Scaled(MODELS[model])).num_blocks
        counts |= {name: hits_of(prompts, room) for name, hits_of in IDEAL.items()}
        curve.add(gib, {name: _computed(count, trace) for name, count in counts.items()})
    return curve


def _tables(curves: Sequence[Curve], trace: Trace, options: Options) -> list[str]:
    measured = dict.fromkeys(name for curve in curves for name in curve.series if name not in IDEAL)
    columns = [*measured, *IDEAL]
    lines = [f"| model | store | {' | '.join(columns)} |", f"| --- |{' ---: |' * (1 + len(columns))}"]
    for curve in curves:
        for row, gib in enumerate(curve.x):
            cells = [f"{curve.series[name][row]:.1f}" if name in curve.series else "" for name in columns]
            lines.append(f"| {MODELS[curve.name].title} | {gib:,.0f} GiB | {' | '.join(cells)} |")
    sentence = (
        f"`replay` sends {len(trace.arrivals):,} requests of {trace.name} to {options.engines} engines. "
        "The figures are the percentage of prompt tokens that are computed, so less is better."
    )
    return ["## Tokens computed for a trace", sentence, "\n".join(lines)]

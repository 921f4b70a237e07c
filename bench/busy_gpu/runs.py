"""Runs the trials of one case, and makes their table."""

import json
import math
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench import commits
from bench.busy_gpu import cases
from bench.busy_gpu.cases import CASES, FROM_DISK, FROM_MEMORY, NEW
from bench.harness import KVLEDGER, Findings, Options
from bench.sides import BASELINE, BASELINE_COMMIT, OWN_CACHE, SIMULATED_GPU, WRITE_BACK, titles
from bench.summary import Summary
from harness.children import ChildError, run_module

MOST_LATE_MS = 2000
"""A twentieth of a trial."""
RANKS_AT_ONCE, DISK_RANKS_AT_ONCE = 6, 4
"""Trials mostly sleep, so two cores are enough for so many simulated ranks."""
Trials = dict[str, list[dict[str, Any]]]
"""For each side, what each seed has measured."""


def run(options: Options) -> Findings:
    (name,) = options.only
    sides = [side for side in CASES[name].sides if side in (options.sides or SIMULATED_GPU)]
    if not sides:
        raise ValueError(f"the case {name} has none of these sides; give --sides some of {','.join(CASES[name].sides)}")
    seeds = options.seeds or tuple(range(1, 1 + options.repetitions(4, 1)))
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        trials = _run_trials(Path(folder), sides, seeds, options)
    found = summary(f"simulated GPU, {CASES[name].title}", trials, titles(options)).findings()
    found.notes["seeds"] = seeds
    if any(seed["late_ms"] > MOST_LATE_MS for its_seeds in trials.values() for seed in its_seeds):
        found.tables.append("The simulated GPU waited long for the CPU, so do not use these times. Run fewer sides.")
    return found


def _run_trials(folder: Path, sides: list[str], seeds: tuple[int, ...], options: Options) -> Trials:
    case = CASES[options.only[0]]
    ranks_at_once = DISK_RANKS_AT_ONCE if case.disk else RANKS_AT_ONCE
    most_seeds = max(1, ranks_at_once // (len(sides) * case.ranks))
    batches = math.ceil(len(seeds) / most_seeds)
    order = {
        "folder": str(folder),
        "case": options.only[0],
        "quick": options.quick,
        "batches": [seeds[first::batches] for first in range(batches)],
        "sides_of_all_commits": len(sides),
    }

    def start(code: Path, its_sides: list[str]) -> None:
        try:
            run_module(
                "bench.busy_gpu.worker",
                order | {"sides": its_sides},
                folder / its_sides[0],
                commits.variables(code),
                lambda event: options.say(f"  {order['case']}, seeds {event['seeds']}: {', '.join(its_sides)}"),
            )
        except ChildError:
            (folder / cases.FAILED).touch()
            raise

    by_code: dict[Path, list[str]] = {}
    for side in sides:
        by_code.setdefault(folder if side == BASELINE else commits.ROOT, []).append(side)
    if BASELINE in sides:
        commits.unpack(options.against or BASELINE_COMMIT, folder)
    with ThreadPoolExecutor() as pool:
        list(pool.map(start, by_code, by_code.values()))
    return {side: [json.loads((folder / f"{side}-{seed}.json").read_text()) for seed in seeds] for side in sides}


def _p90(values: list[float]) -> float:
    return statistics.quantiles(values, n=10)[-1]


def summary(title: str, trials: Trials, columns: dict[str, str]) -> Summary:
    """A typical figure is the mean of the seeds."""
    table = Summary(title, statistics.fmean)
    kinds = next(iter(trials.values()))[0]["first_ms"]
    for kind in (kind for kind in (FROM_DISK, FROM_MEMORY, NEW) if kind in kinds):
        bases = [base for base in (OWN_CACHE, BASELINE) if base in trials]
        bases += [KVLEDGER] if {KVLEDGER, WRITE_BACK} <= trials.keys() else []
        for name, figure in (("mean", statistics.fmean), ("p90", _p90)):
            row = f"{name} TTFT of {kind}"
            ms = {side: [figure(seed["first_ms"][kind]) for seed in seeds] for side, seeds in trials.items()}
            for side in trials:
                table.add(f"{row}, ms", columns[side], ms[side])
                for base in bases:
                    table.add_ratio(f"{row}, against {columns[base]}", columns[side], ms[side], ms[base])
    for side, seeds in trials.items():
        column = columns[side]
        if all(seed["files"] for seed in seeds):
            table.add("reads of each file", column, [seed["reads"] / seed["files"] for seed in seeds])
        table.add("mean time to the last token, ms", column, [statistics.fmean(seed["last_ms"]) for seed in seeds])
        table.add("stored tokens that were computed, %", column, [100 * (1 - seed["hit_share"]) for seed in seeds])
        table.add("the GPU waits for the CPU, ms in all", column, [seed["late_ms"] for seed in seeds])
    return table

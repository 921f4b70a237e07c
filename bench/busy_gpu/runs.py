"""`busy_gpu`: the time to first token of hits on a simulated GPU that is busy with long prefills.

vLLM's asynchronous scheduler, the connectors and Mooncake are real. The GPU is a timetable for Llama 3.1 70B on eight
GPUs: a step takes 15 ms, plus 60 µs for each of at most 8,192 tokens. Requests arrive at random for 40 s, and each
generates 64 tokens. Three of four hit 32,768 tokens and add 1,024. The others are new, with 4,096 to 32,768 tokens. A
typical figure is the mean of the seeds.

The parts, which `--only` chooses:

- `memory`: 2 requests arrive each second, and one of the eight ranks runs.
- `state`: the same, with a recurrent state of 160 MiB in addition to the KV.
- `ranks`: as `memory`, but two ranks run.
- `evictions` and `full_cache`: as `memory`, but the KV cache holds 25 or 10 prompts, and a save's copy takes as long as
  a load's. They compare `kvledger` with `write_back`, which still writes through the prompts that are meant to hit.
- `disk`: 1.6 requests arrive each second, half of the hits are only on the disk, and the KV cache holds ten prompts.
- `disk_state_ranks`: as `disk`, with the state and two ranks. Only `kvledger` and `baseline` run.

What is simulated:

- Steps. As in vLLM, a rank gets a step while the GPU computes the step before. A fence passes when all steps that were
  launched before it have ended. Requests arrive and ranks are polled during a step, and results leave with the step's
  output. A launch takes no time, although a real launch can block.
- Bytes. Blocks have 512 tokens. Objects, staging memory and the limits of batches are shrunk 2,560 times. Each of
  kvledger's load threads sleeps for its passes at 5 GB/s, and for PCIe at 50 GB/s. Its puts into memory take no simulated
  time, and in most parts neither do its saves.
- The other connectors. Both load at 50 GB/s, as with RDMA or DMA. As in vLLM, the in-tree connector's loads wait for no
  step, and offloading's copies wait for all launched steps. The stand-in for offloading moves no bytes.
- The disk. It reads 14 GB/s for eight ranks, one read after the other. Loads, prefetches and copies all wait for it and
  count as reads. Writes take no simulated time.

Each connector has its defaults, except that the store is only as large as the prompts need, and that kvledger has
`load_threads: 4`, its default on a node with 64 cores and eight GPUs.

kvledger can beat the side `own_cache`, because its hits do not have to share their first step with a long prefill.

Each side and seed has its own process, and up to six ranks run at once, or four with a disk. The table's last row shows
how long the GPU waited for a core. Above 2 s the result has a warning, because the sides do not suffer equally.
"""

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

"""The process for the trials of one commit. It imports vLLM once, and forks for each trial."""

import gc
import importlib
import json
import os
import time
import traceback
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from bench.busy_gpu.cases import CASES, FAILED, arrivals
from bench.busy_gpu.trial import Trial, scheduler_config
from bench.connectors import CONNECTORS
from harness.progress import Progress, child_main

APART_S = 0.137
"""The sides of a seed begin so far apart, so that their requests do not need the CPU at the same moments."""


def _meet(folder: Path, stage: str, trials: int) -> None:
    """Wait until so many trials are at this stage. Files are the signal, because each commit has its own parent process."""
    (folder / f"{os.getpid()}.{stage}").touch()
    while len(list(folder.glob(f"*.{stage}"))) < trials:
        if (folder / FAILED).exists():
            raise SystemExit
        time.sleep(0.2)


def _run_trial(order: dict[str, Any], side: str, seed: int, trials: int) -> None:
    """No trial is timed while another trial starts or ends its store."""
    folder = Path(order["folder"])
    case = CASES[order["case"]]
    with ExitStack() as stack:
        trial = Trial(stack, case, side, arrivals(case, seed, quick=order["quick"]))
        _meet(folder, "ready", trials)
        time.sleep(APART_S * case.sides.index(side))
        (folder / f"{side}-{seed}.json").write_text(json.dumps(trial.serve()))
        _meet(folder, "done", trials)


def _fork(order: dict[str, Any], side: str, seed: int, trials: int) -> None:
    if os.fork():
        return
    code = 0
    try:
        _run_trial(order, side, seed, trials)
    except Exception:  # noqa: BLE001 - the child must never return into its parent's loop
        traceback.print_exc()
        code = 1
    finally:
        os._exit(code)


def work(order: dict[str, Any], progress: Progress) -> dict[str, Any]:
    for module, _ in CONNECTORS.values():
        importlib.import_module(module)
    scheduler_config(CASES[order["case"]])
    gc.freeze()
    failed = Path(order["folder"], FAILED)
    trials = 0
    for seeds in order["batches"]:
        progress.send("begins", seeds=seeds)
        trials += len(seeds) * order["sides_of_all_commits"]
        for seed in seeds:
            for side in order["sides"]:
                _fork(order, side, seed, trials)
        has_failed = False
        for _ in range(len(seeds) * len(order["sides"])):
            if os.wait()[1]:
                has_failed = True
                failed.touch()
        if has_failed:
            raise SystemExit("a trial has failed")
        if failed.exists():
            break
    return {}


if __name__ == "__main__":
    child_main(work)

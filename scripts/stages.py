"""The stages of `./dev test`, and the time that each stage takes. `./dev test --help` describes the choices."""

import argparse
import os
import random
import resource
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from scripts import inputs, selection
from scripts.passed import ROOT, Record, hash_files
from scripts.selection import MOONCAKE, SEED_VARIABLE, VLLM

STAGE_LIMIT_S = 6 * 3600
IN_ORDER = ("--dist", "loadscope", "--no-loadscope-reorder")
"""Tests of one file share their fixtures, and the longest files begin first."""


@dataclass(frozen=True)
class Stage:
    """A command. A stage with `inputs` is one long check: it runs when it is due, and its pass is recorded."""

    name: str
    command: tuple[str, ...]
    inputs: tuple[str, ...] = ()

    def is_due(self, passed: dict[str, str]) -> bool:
        return not self.inputs or passed.get(self.name) != hash_files(self.inputs)


def pytest(*arguments: str, processes: int) -> tuple[str, ...]:
    """A run of pytest in .venv, or with the release that the arguments name."""
    return ("scripts/check.sh", "-q", "-n", str(processes), "--durations", "8", *arguments)


def models(*arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-m", "conformance.model", *arguments)


def long_stage(name: str, command: tuple[str, ...], *parts: str) -> Stage:
    """`parts`: the tests and scripts that the command runs."""
    return Stage(name, command, tuple(inputs.of([command[0], *parts])))


LINT = Stage("lint, format, types", ("scripts/lint.sh",))
PROGRAMS = Stage("programs that tests need", ("scripts/programs.sh",))
CUDA_PATH = "tests/gpu/test_connector.py"
CUDA_TESTS = (
    "tests/gpu/",
    "tests/support/cuda/",
    "tests/integration/test_rank_side.py",
    "tests/unit/worker/memory/test_layout.py",
)


def plain_tests(*choice: str) -> Stage:
    # Most of these tests wait for a store or a subprocess, so six at a time suit two cores.
    command = pytest(*IN_ORDER, *choice, "-m", "not e2e and not gpu", "tests", processes=6)
    return Stage("unit, integration and conformance tests", command)


def generated(release: str) -> Stage:
    command = ("./dev", "generate", "--vllm", release, "--minutes", "5", "--seed", str(selection.seed()))
    return Stage("the generated test", command)


def quick() -> list[Stage]:
    return [
        LINT,
        Stage("the small model (TLC)", models("MC")),
        Stage("unit tests, two slices, the scenarios", pytest(*IN_ORDER, "-m", "quick", "tests", processes=2)),
        Stage("the order of CUDA copies", ("scripts/cuda.sh", "tests/gpu/test_order.py")),
    ]


def changed(base: str, files: Collection[str]) -> list[Stage]:
    stages = [PROGRAMS, LINT]
    if any(file.startswith("spec/") for file in files):
        stages.append(Stage("the models that are due (TLC)", models("--due", "--short")))
    stages.append(plain_tests("--since", base))
    return stages


def everything(choice: str) -> list[Stage]:
    """`choice` tells pytest and the models which long checks run: `--ci`, `--due` or `--deep`."""
    _, *older, newest = VLLM
    on_older = "vllm_interface" if choice == "--deep" else "vllm_contract"
    engines = "e2e" if choice == "--deep" else "e2e and not main_job"  # the newest vLLM runs the main job
    on_newest = "vllm_interface or main_job or published or needs_newest_vllm"
    return [
        PROGRAMS,
        *([] if choice == "--due" else [LINT]),
        Stage("the models (TLC)", models(choice)),
        plain_tests(choice),
        *([] if choice == "--due" else [Stage("the connector from CUDA to Mooncake", ("scripts/cuda.sh", CUDA_PATH))]),
        long_stage("the CUDA code", ("scripts/cuda.sh", f"--ignore={CUDA_PATH}"), *CUDA_TESTS),
        Stage(f"vLLM {newest}", pytest("--vllm", newest, *IN_ORDER, choice, "-m", on_newest, processes=2)),
        *([] if choice == "--due" else [generated(newest)]),
        *(
            long_stage(
                f"vLLM {release}",
                pytest("--vllm", release, "-m", on_older, processes=0),
                *selection.files_with("vllm_contract"),
            )
            for release in older
        ),
        long_stage(
            f"Mooncake {MOONCAKE}",
            pytest("--mooncake", MOONCAKE, *IN_ORDER, "-m", "mooncake_interface", processes=3),
            *selection.files_with("mooncake_interface"),
        ),
        long_stage("lower bounds of the dependencies", ("scripts/lower_bounds.sh",), *inputs.PACKAGES["kvledger"]),
        # Two at a time, each with a thread per rank: an engine computes on one core, and starts on one.
        Stage("real engines", pytest("--dist", "worksteal", choice, "-m", engines, "tests/e2e", processes=2)),
    ]


def cpu_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def run_stage(stage: Stage, record: Record) -> bool:
    """Whether the stage has passed."""
    at_start = hash_files(stage.inputs)
    passed = subprocess.run(stage.command, cwd=ROOT, check=False, timeout=STAGE_LIMIT_S).returncode == 0
    if stage.inputs and hash_files(stage.inputs) == at_start:  # else somebody has edited a file during the run
        record.note(stage.name, at_start, passed=passed)
    return passed


def run(stages: Sequence[Stage], record: Record, *, only_due: bool = True, set_up_s: float = 0.0) -> int:
    """Run the stages up to the first failure, and print a table of their times. Returns the exit code."""
    started = time.monotonic() - set_up_s
    rows = [("set-up", minutes(set_up_s), "", "passed")]
    failed = False
    for stage in stages:
        if failed:
            rows.append((stage.name, "", "", "did not run"))
        elif only_due and not stage.is_due(record.read()):
            rows.append((stage.name, "", "", "not due"))
        else:
            began, cpu_before = time.monotonic(), cpu_seconds()
            print(f"== {minutes(began - started)} {stage.name}", flush=True)
            failed = not run_stage(stage, record)
            times = minutes(time.monotonic() - began), minutes(cpu_seconds() - cpu_before)
            rows.append((stage.name, *times, "FAILED" if failed else "passed"))
    rows.append(("all", minutes(time.monotonic() - started), minutes(cpu_seconds()), "FAILED" if failed else "passed"))
    print()
    for name, wall, cpu, result in [("stage", "time", "CPU", ""), *rows]:
        print(f"{name:42} {wall:>7} {cpu:>7}  {result}")
    return int(failed)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="./dev test", allow_abbrev=False)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--all", action="store_true")
    choice.add_argument("--due", action="store_true")
    choice.add_argument("--changed", nargs="?", const="", metavar="COMMIT")
    parser.add_argument("--deep", action="store_true")
    options = parser.parse_args(argv)
    if options.deep and not options.all:
        parser.error("--deep goes with --all, or with the arguments of pytest")

    if options.deep:
        os.environ.setdefault(SEED_VARIABLE, str(random.randrange(1, 1 << 30)))
        print(f"generated tests and simulations get a new seed; repeat them with {SEED_VARIABLE}={selection.seed()}")
        stages = [*everything("--deep"), Stage("mutation tests", ("scripts/mutation.sh",))]
    elif options.all or options.due:
        stages = everything("--ci" if options.all else "--due")
    elif options.changed is not None:
        base = options.changed or selection.default_base()
        files = selection.changed_files(base)
        print(f"{len(files)} files differ from {base}")
        print("The long checks do not run here; ./dev test --due runs them")
        stages = changed(base, files)
    else:
        stages = quick()
    return run(stages, Record(), only_due=not options.deep, set_up_s=float(os.environ.get("SET_UP_S", "0")))


if __name__ == "__main__":
    sys.exit(main())

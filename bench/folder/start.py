"""The start of a store and a connector beside a folder with many files, against their start beside an empty folder."""

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from bench import busy, transfer
from bench.comparison import BASELINE, MEASURED, Comparison, in_turns
from bench.engine import BenchEngine
from bench.folder.stores import with_folder
from bench.harness import KVLEDGER, Options
from bench.prompts import prompt_of
from kvledger.tiers.disk.tier import DiskTier

FILES, QUICK_FILES = 1_000_000, 10_000
PROGRESS_FILES = 100_000
MEMORY_BYTES = 64 << 20
"""A store touches all its memory at its start. With more memory, that work would hide the cost of the folder."""
PROMPT_TOKENS = 4 * transfer.BLOCK


def measure(work: Path, options: Options) -> Comparison:
    count = options.files or (QUICK_FILES if options.quick else FILES)
    comparison = Comparison("start, until the first request is served", f"{count:,} files", "no files")
    disks = {MEASURED: work / "full", BASELINE: work / "empty"}
    _make_files(disks[MEASURED], count, options.say)
    _start(work / "warm-up", 0)  # the first start imports modules
    rounds = options.repetitions(3, 1)
    for number, side in in_turns(rounds):
        options.say(f"    {disks[side].name} folder: round {number + 1} of {rounds}")
        seconds, cpu_s = _start(disks[side], number)
        comparison.add("time, s", side, seconds)
        comparison.add("CPU time of all processes, s", side, cpu_s)
    return comparison


def _make_files(disk: Path, count: int, say: Callable[[str], None]) -> None:
    """Empty files with the names and places of real objects."""
    folder = DiskTier(disk)
    folder.open()
    for number in range(count):
        if number % PROGRESS_FILES == 0:
            say(f"    {number:,} of {count:,} files are made")
        path = folder.path(f"kvl2@{0:032x}@r0of1@g0@{number:064x}")
        try:
            os.mknod(path)
        except FileNotFoundError:
            os.mkdir(os.path.dirname(path))
            os.mknod(path)
    os.sync()


def _start(disk: Path, number: int) -> tuple[float, float]:
    """Seconds and CPU seconds."""
    begin, cpu_before = time.perf_counter(), time.process_time()
    with with_folder(disk, MEMORY_BYTES) as deployment, deployment.environment():
        engine = BenchEngine(KVLEDGER, busy.shape_for(1, PROMPT_TOKENS), **deployment.settings)
        with contextlib.closing(engine):
            engine.add(prompt_of(number, PROMPT_TOKENS + 1))
            engine.run()
            return time.perf_counter() - begin, transfer.cpu_seconds(deployment.pids) - cpu_before

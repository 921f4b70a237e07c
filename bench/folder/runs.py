"""Runs the parts of the folder's benchmark. Each part yields one table."""

import tempfile
from pathlib import Path

import torch

from bench.folder import start, writes
from bench.harness import Findings, Options

PARTS = {
    "writes": writes.measure_hits,
    "busy": writes.measure_busy_engine,
    "start": start.measure,
}


def run(options: Options) -> Findings:
    """The disk is the folder for temporary files; TMPDIR chooses another."""
    torch.set_num_threads(1)
    found = Findings()
    for name in options.only or PARTS:
        options.say(f"  {name}")
        with tempfile.TemporaryDirectory(prefix="bench-") as work:
            comparison = PARTS[name](Path(work), options)
            options.say(f"  {name} is done; removing its files\n{comparison.table()}")
        found.tables.append(comparison.table())
        found.notes[name] = comparison.rows
    return found

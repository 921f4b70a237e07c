"""`folder`: what a disk tier costs. `disk_hit` measures its hits.

The disk is `TMPDIR`, which needs 11 GiB and must not be a tmpfs. Each part yields one table, whose ratio is the first
column divided by the second.

- `writes`: a hit of 256 MiB from memory directly follows a save of 64 MiB. These short hits vary widely, so the default
  is 81 rounds. Writes pause for up to 0.25 s while a request loads, but a file that was begun is finished.
- `busy`: the benchmark `busy` runs with and without a disk tier.
- `start`: a local store and a connector start on a disk tier with many empty files, and serve one request. The kernel
  may still cache the files' names.
"""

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

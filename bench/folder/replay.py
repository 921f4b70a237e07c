"""Replays a trace with a full folder and little memory. Does the folder keep what an exact LRU cache would keep?"""

import math
import tempfile
from dataclasses import asdict
from pathlib import Path

from bench.harness import KVLEDGER, Findings, Options
from bench.replay import caches
from bench.replay.runs import BLOCKS_FIRST, SHORTEST_LEASE_S, Setting, replay
from bench.replay.trace import Trace
from kvledger.disk.folder import Folder
from kvledger.disk.limit import OWN_BYTES, cost
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT

FOLDER_PART, MEMORY_PART = 6, 8
"""The folder has the bytes of a sixth of the different blocks, and the memory has an eighth of the folder's bytes."""


def run(trace: Trace, options: Options) -> Findings:
    """The disk is the folder for temporary files; TMPDIR chooses another."""
    prompts = [arrival.blocks for arrival in trace.arrivals]
    block_bytes = BLOCKS_FIRST.block_bytes
    folder_bytes = max(caches.distinct(prompts) // FOLDER_PART * block_bytes, SMALLEST_SEGMENT)
    memory_bytes = max(folder_bytes // MEMORY_PART, SMALLEST_SEGMENT)
    sizes = f"a folder of {folder_bytes >> 20:,} MiB, {memory_bytes >> 20:,} MiB of memory"
    title = f"{len(prompts):,} requests of {trace.name}, {sizes}"
    options.say(f"  {title}")

    setting = Setting(memory_bytes // block_bytes, SHORTEST_LEASE_S, pace=math.inf)
    with tempfile.TemporaryDirectory(prefix="bench-") as disk:
        tally = replay(KVLEDGER, trace.arrivals, BLOCKS_FIRST, setting, options, disk_dir=disk, disk_size=folder_bytes)
        file_sizes = [entry.size for entry in Folder(Path(disk)).entries()]
    if not file_sizes:
        raise RuntimeError("the replay has left no file in the folder; the log may say why")

    files_that_fit = (folder_bytes - OWN_BYTES) // cost(max(file_sizes))
    hits = {
        "kvledger": tally.hits,
        "exact LRU with as many blocks as fit into the folder": caches.lru_hits(prompts, files_that_fit),
        "exact LRU with the folder's bytes, and no overhead": caches.lru_hits(prompts, folder_bytes // block_bytes),
        "exact LRU with the memory's bytes alone": caches.lru_hits(prompts, setting.store_blocks),
    }
    possible = max(1, caches.possible_hits(prompts))
    lines = [f"| {title} | possible hits reached |", "| --- | ---: |"]
    lines += [f"| {name} | {100 * count / possible:.1f} % |" for name, count in hits.items()]
    remarks = (
        f"At the end the folder had {len(file_sizes):,} files, and room for {files_that_fit:,}. "
        f"kvledger declined {tally.declined:,} hits as too slow, and the loads of {tally.failed_blocks:,} blocks failed."
    )
    notes = {"hits": hits, "possible hits": possible, "replay": asdict(tally)}
    return Findings(notes=notes, tables=["\n".join(lines), remarks])

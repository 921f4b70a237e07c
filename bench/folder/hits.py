"""Hits from the folder, against hits from Mooncake's SSD tier. The memory and the page cache lack the objects."""

import contextlib
import time
from dataclasses import dataclass
from pathlib import Path

from bench import files, transfer
from bench.comparison import BASELINE, MEASURED, Comparison, in_turns
from bench.folder.stores import SMALL_STORE_BYTES, with_folder, with_ssd_tier
from bench.harness import Options
from kvledger.mooncake.master_http import used_bytes

STORES = {MEASURED: with_folder, BASELINE: with_ssd_tier}
NAMES = {MEASURED: "folder", BASELINE: "Mooncake's SSD tier"}


@dataclass(frozen=True, slots=True)
class Stored:
    """The prompts of one hit, and their files."""

    prompts: list[list[int]]
    files: list[Path]


def measure(work: Path, options: Options) -> Comparison:
    comparison = Comparison("hits from the disk", NAMES[MEASURED], NAMES[BASELINE])
    rounds = options.repetitions(5, 1)
    for block_bytes in transfer.BLOCK_BYTES:
        title = f"blocks of {block_bytes >> 10:,} KiB"
        disks = {side: work / f"{side}-{block_bytes}" for side in STORES}
        stored = {}
        for side, disk in disks.items():
            options.say(f"    {title}, {NAMES[side]}: writing the files")
            stored[side] = _fill(side, disk, block_bytes, rounds)
        with contextlib.ExitStack() as stack:
            sites = {}
            for side, disk in disks.items():
                sites[side] = transfer.start_on(stack, STORES[side](disk, SMALL_STORE_BYTES), block_bytes)
            time.sleep(transfer.START_S)
            for number, side in in_turns(rounds):
                options.say(f"    {title}, {NAMES[side]}: round {number + 1} of {rounds}")
                for kind, hit in stored[side][number].items():
                    for unit, value in _hit(side, sites[side], hit).items():
                        comparison.add(f"{title}, {kind}, {unit}", side, value)
    return comparison


def _fill(side: str, disk: Path, block_bytes: int, rounds: int) -> list[dict[str, Stored]]:
    """A store writes the prompts of all rounds, and ends. So no later hit can come from its memory."""
    with contextlib.ExitStack() as stack:
        site = transfer.start_on(stack, STORES[side](disk), block_bytes)
        files.await_new_files(disk, {}, block_bytes)  # the engine's first request
        return [{kind: _store(site, disk, count) for kind, count in transfer.HITS.items()} for _ in range(rounds)]


def _store(site: transfer.Site, disk: Path, count: int) -> Stored:
    before, prompts = files.object_files(disk), site.prompts(count)
    site.serve(prompts, hit=False)
    return Stored(prompts, files.await_new_files(disk, before, transfer.ROUND_BYTES))


def _hit(side: str, site: transfer.Site, stored: Stored) -> dict[str, float]:
    """The figures of one hit, by their unit."""
    files.make_cold(stored.files)
    cpu_before = transfer.cpu_seconds(site.deployment.pids)
    speed, cpu_per_gb = site.serve(stored.prompts, hit=True)
    figures = {"GB/s": speed, "CPU s/GB": cpu_per_gb}
    if side == MEASURED:
        site.engine.await_files()
        cpu_s = transfer.cpu_seconds(site.deployment.pids) - cpu_before
        figures["CPU s/GB with the copy into memory"] = cpu_s / (transfer.ROUND_BYTES / 1e9)
        if (in_memory := used_bytes(site.deployment.metrics_port)) < transfer.ROUND_BYTES:
            raise RuntimeError(f"only {in_memory:,} of {transfer.ROUND_BYTES:,} bytes were copied into memory")
        site.empty_store()
    return figures

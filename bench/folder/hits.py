"""`disk_hit`: hits from a real disk, against bare reads of kvledger's files. The memory and the page cache lack the objects.

A new store serves hits of 256 MiB from files, and no model runs. The speed counts from the requests' arrival to their
first tokens. The CPU time and the reads also include the objects' way back into memory. The kernel counts the bytes
that were read, in whole pages. kvledger has `decline_slow_loads: false`, because a declined hit has no speed.

In turns with the hits, four bare threads read kvledger's files with `O_DIRECT` into huge pages. These threads check and
copy nothing. All speeds count the KV before it is packed. The disk is `TMPDIR`, which needs 6 GiB, and must be local
and not a tmpfs. The host of a virtual machine may cache the disk, so the files are read once before each measurement.
"""

import contextlib
import os
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch

from bench import files, transfer
from bench.folder import bare_reads
from bench.folder.stores import SMALL_STORE_BYTES, with_folder, with_offloading, with_ssd_tier
from bench.harness import KVLEDGER, OFFLOADING, Findings, Options
from bench.sides import SSD_TIER, TITLES, order_of_round
from bench.summary import Summary

STORES = {KVLEDGER: with_folder, OFFLOADING: with_offloading, SSD_TIER: with_ssd_tier}
BARE = "four bare threads"
GIGABYTES = transfer.ROUND_BYTES / 1e9


@dataclass(frozen=True, slots=True)
class Stored:
    """The prompts of one hit, and their files."""

    prompts: list[list[int]]
    files: list[Path]


class Hit(NamedTuple):
    """The speed counts until the first tokens. The other figures include the objects' way back into memory."""

    gb_per_s: float
    cpu_s_per_gb: float
    reads: float


def run(options: Options) -> Findings:
    """The disk is the folder for temporary files; TMPDIR chooses another."""
    torch.set_num_threads(1)
    table = Summary("hits from a real disk")
    sides = dict.fromkeys([KVLEDGER, *(options.sides or [OFFLOADING])])
    rounds = options.repetitions(7, 1)
    for block_bytes in transfer.BLOCK_BYTES:
        with tempfile.TemporaryDirectory(prefix="bench-") as work, contextlib.ExitStack() as stack:
            stored = {side: _fill(side, Path(work, side), block_bytes, 1 + rounds) for side in sides}
            sites = {side: _start(stack, side, Path(work, side), block_bytes) for side in sides}
            time.sleep(transfer.START_S)
            for kind in transfer.HITS:
                title = f"blocks of {block_bytes >> 10:,} KiB, {kind}"
                options.say(f"  {title}")
                _compare(table, title, sites, {side: stored[side][kind] for side in sides})
    return table.findings()


def _start(stack: contextlib.ExitStack, side: str, disk: Path, block_bytes: int) -> transfer.Site:
    """A declined hit would have no speed."""
    store = STORES[side](disk, SMALL_STORE_BYTES)
    if side == OFFLOADING:
        return transfer.start(stack, side, lambda _: store, block_bytes)
    # This measures hits, also where they are hardly faster than computing.
    return transfer.start_on(stack, store, block_bytes, decline_slow_loads=False)


def _fill(side: str, disk: Path, block_bytes: int, rounds: int) -> dict[str, list[Stored]]:
    """A store writes the prompts of each round, and ends. So no later hit can come from its memory."""
    with contextlib.ExitStack() as stack:
        site = _start(stack, side, disk, block_bytes)
        files.await_new_files(disk, {}, block_bytes)  # the engine's first request
        if side == SSD_TIER:  # a hit returns to its memory, and emptying that memory would empty the tier, too
            return {kind: [_store(site, disk, count) for _ in range(rounds)] for kind, count in transfer.HITS.items()}
        return {kind: rounds * [_store(site, disk, count)] for kind, count in transfer.HITS.items()}


def _store(site: transfer.Site, disk: Path, count: int) -> Stored:
    before = files.object_files(disk)
    prompts = site.prompts(count)
    site.serve(prompts, hit=False)
    return Stored(prompts, files.await_new_files(disk, before, transfer.ROUND_BYTES))


def _compare(table: Summary, title: str, sites: dict[str, transfer.Site], stored: dict[str, list[Stored]]) -> None:
    for side, site in sites.items():
        _hit(side, site, stored[side][0])  # the first round only warms up
    bare = []
    hits: dict[str, list[Hit]] = {side: [] for side in sites}
    for number in range(1, len(stored[KVLEDGER])):
        for side in order_of_round([*sites, BARE], number):
            if side == BARE:
                paths = stored[KVLEDGER][number].files
                files.make_cold(paths)
                bare.append(GIGABYTES / bare_reads.seconds(paths))
            else:
                hits[side].append(_hit(side, sites[side], stored[side][number]))
    for side, its_hits in hits.items():
        speeds, cpu, reads = zip(*its_hits, strict=True)
        table.add(f"{title}: GB/s", TITLES[side], speeds, worst=min)
        table.add_ratio(f"{title}: speed against {BARE}", TITLES[side], speeds, bare, worst=min)
        table.add(f"{title}: reads of each file", TITLES[side], reads)
        table.add(f"{title}: CPU s/GB", TITLES[side], cpu)
    table.add(f"{title}: GB/s", BARE, bare, worst=min)


def _hit(side: str, site: transfer.Site, stored: Stored) -> Hit:
    files.make_cold(stored.files)
    site.engine.forget()
    if side == KVLEDGER:
        site.empty_store()
    elif side == OFFLOADING:
        site.engine.connector.reset_cache()
    pids = site.deployment.pids
    bytes_before = _read_bytes(pids)
    cpu_before = transfer.cpu_seconds(pids)
    begin = time.perf_counter()
    site.serve(stored.prompts, hit=True)
    seconds = site.engine.computed_at - begin
    site.engine.await_files()
    cpu_s = transfer.cpu_seconds(pids) - cpu_before
    reads = (_read_bytes(pids) - bytes_before) / sum(file.stat().st_size for file in stored.files)
    if reads < 1:
        raise RuntimeError(f"{side} read only {reads:.0%} of a hit from a disk; TMPDIR must be on a local disk")
    return Hit(GIGABYTES / seconds, cpu_s / GIGABYTES, reads)


def _read_bytes(pids: list[int]) -> int:
    """What the kernel has fetched from disks for this process and the others."""
    lines = (line for pid in (os.getpid(), *pids) for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("read_bytes:"))

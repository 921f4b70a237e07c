"""The store of a host: what shared memory gains in a cluster, what a disk costs, and how fast the disk serves hits.

All rows are kvledger's own. The column `raw` has the figure that the row's name compares with.
"""

import contextlib
import os
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from bench import transfer
from bench.connectors import Deployment, new_cluster, on_store
from bench.harness import KVLEDGER, RAW, Findings, Options, Row, Samples
from kvledger.local_store.lease import ensure_local_store
from kvledger.settings.config import load_settings

MEMORY_BYTES = 1 << 30
WORKS = {transfer.LONG: 1, transfer.SHORT: transfer.MANY}
BLOCK_BYTES = transfer.BLOCK_BYTES[0]
FLUSH_TIMEOUT_S = 60.0


def run(options: Options) -> Findings:
    """The disk is the folder for temporary files; TMPDIR chooses another."""
    torch.set_num_threads(1)
    repetitions = options.repetitions(5, 1)
    options.say("  an owner on the same host")
    rows = _compare(
        "an owner on the same host (raw: over TCP)", partial(_cluster, True), partial(_cluster, False), options
    )
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        options.say("  hits from memory beside a disk")
        beside = partial(_local, Path(folder, "beside"))
        rows += _compare("hits from memory with a disk (raw: without)", beside, partial(_local, None), options)
        options.say("  hits from the disk")
        rows += _from_disk(Path(folder, "disk"), repetitions)
    return Findings([samples.measure() for samples in rows])


def _samples(title: str) -> dict[str, Samples]:
    return {work: Samples(Row(f"{title}: {work}", "GB/s", better="higher")) for work in WORKS}


def _compare(title: str, own: Any, raw: Any, options: Options) -> list[Samples]:
    """Hits from the memory of two deployments, in turn."""
    rows = _samples(title)
    with contextlib.ExitStack() as stack:
        sites = {side: transfer.start(stack, KVLEDGER, one, BLOCK_BYTES) for side, one in ((KVLEDGER, own), (RAW, raw))}
        time.sleep(0 if options.quick else transfer.START_S)
        for turn in range(options.repetitions(7, 1)):
            for work, count in WORKS.items():
                for side in sorted(sites, reverse=turn % 2 == 1):
                    site, prompts = sites[side], sites[side].prompts(count)
                    site.serve(prompts, hit=False)
                    _await_disk(site, site.blocks)
                    rows[work].add(side, site.serve(prompts, hit=True)[0])
                    site.empty_store()
                    _await_disk(site, 0)
    return list(rows.values())


def _from_disk(disk: Path, repetitions: int) -> list[Samples]:
    """A new store serves the files of an ended store. The kernel has none of their pages."""
    rows, rounds = _samples("hits from the disk (raw: a plain read of the same files)"), []
    with contextlib.ExitStack() as stack:
        site = transfer.start(stack, KVLEDGER, partial(_local, disk, memory=4 * MEMORY_BYTES), BLOCK_BYTES)
        for work in [*WORKS] * repetitions:
            before, prompts = set(disk.rglob("*.bucket")), site.prompts(WORKS[work])
            site.serve(prompts, hit=False)
            _await_disk(site, len(before) + site.blocks)
            rounds.append((work, prompts, sorted(set(disk.rglob("*.bucket")) - before)))
    with contextlib.ExitStack() as stack:
        site = transfer.start(stack, KVLEDGER, partial(_local, disk), BLOCK_BYTES)
        for work, prompts, files in rounds:
            _read(files)  # a virtual machine's own host may cache the files, and then it does so for both sides
            _drop_pages(files)
            rows[work].add(KVLEDGER, site.serve(prompts, hit=True)[0])
            _drop_pages(files)
            rows[work].add(RAW, transfer.timed(partial(_read, files), ())[0])
    return list(rows.values())


def _await_disk(site: transfer.Site, objects: int) -> None:
    """Wait until the site's disk, if it has one, holds so many objects. The engine's self-test may have left some more."""
    disk, deadline = site.deployment.settings.get("disk_dir"), time.monotonic() + FLUSH_TIMEOUT_S
    while disk and not objects <= (found := len(list(Path(disk).rglob("*.meta")))) < objects + site.blocks // 2:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{disk} has {found} objects after {FLUSH_TIMEOUT_S:g} s, and not {objects}")
        time.sleep(0.05)


def _drop_pages(files: list[Path]) -> None:
    for path in files:
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _read(files: list[Path]) -> None:
    buffer = bytearray(2 * BLOCK_BYTES)
    for path in files:
        with path.open("rb", buffering=0) as file:
            file.readinto(buffer)


@contextlib.contextmanager
def _cluster(shared: bool, _side: str) -> Iterator[Deployment]:
    with new_cluster(0, MEMORY_BYTES) as cluster:
        cluster.start_owner(shared=shared)
        address = cluster.master_address
        yield Deployment(address, cluster.metrics_port, cluster.pids, partial(on_store, address))


@contextlib.contextmanager
def _local(disk: Path | None, _side: str, memory: int = MEMORY_BYTES) -> Iterator[Deployment]:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        values = {"embedded_dir": folder, "global_segment_size": memory, "disk_dir": disk and str(disk)}
        store = ensure_local_store(load_settings(values, {}))
        offline = partial(mock.patch.dict, os.environ, VLLM_HOST_IP="127.0.0.1", HF_HUB_OFFLINE="1")
        try:
            yield Deployment(store.master_address, store.metrics_port, [store.pid, store.master_pid], offline, values)
        finally:
            store.stop()

"""The host memory that kvledger holds in a rank, beside the KV cache and the store: when it is idle, and after much work.

The hits and saves are those of `transfer`. The figures include the scheduler side and Mooncake's clients.
"""

import contextlib
import ctypes
import gc
import re
from pathlib import Path
from typing import Any

import torch

from bench import transfer
from bench.connectors import by_default, remote
from bench.encryption import Deploy
from bench.harness import KVLEDGER, Findings, Options, Row, Samples

STATES = ("idle", "after hits and saves")


def run(options: Options) -> Findings:
    """Two rows for each deployment."""
    torch.set_num_threads(1)
    found = Findings()
    deployments: dict[str, tuple[Deploy, dict[str, Any]]] = {
        "defaults": (by_default, {}),
        "without encryption": (by_default, {"store_secret": "off"}),
        "remote store": (remote, {}),
    }
    _held_bytes(by_default, {}, rounds=0)  # the first engine also imports modules
    for name, (deploy, settings) in deployments.items():
        held = _held_bytes(deploy, settings, rounds=options.repetitions(3, 1))
        for state, size in zip(STATES, held, strict=True):
            samples = Samples(Row(f"host memory of a rank, {name}: {state}", "MiB"))
            samples.add(KVLEDGER, size / 2**20)
            found.measures.append(samples.measure())
    return found


def _held_bytes(deploy: Deploy, settings: dict[str, Any], *, rounds: int) -> tuple[int, int]:
    """For each of the `STATES`. The scheduler side lives in this process, too, and is counted."""
    before = _resident_bytes()
    with contextlib.ExitStack() as stack:
        # This measures hits, also where they are hardly faster than computing.
        site = transfer.start(stack, KVLEDGER, deploy, transfer.BLOCK_BYTES[0], decline_slow_loads=False, **settings)
        before += site.engine.shape.num_blocks * transfer.BLOCK_BYTES[0]
        idle = _resident_bytes() - before
        for count in [1, transfer.MANY] * rounds:
            prompts = site.prompts(count)
            site.serve(prompts, hit=False)
            site.serve(prompts, hit=True)
        return idle, _resident_bytes() - before


def _resident_bytes() -> int:
    """This process's own pages, and those of the staging memory that it shares. The store's pages are left out."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    maps = Path("/proc/self/smaps").read_text(encoding="utf-8")
    own = re.findall(r"^Anonymous: +(\d+) kB", maps, re.MULTILINE)
    staging = re.findall(r"kvledger-staging.*?^Rss: +(\d+) kB", maps, re.MULTILINE | re.DOTALL)
    return 1024 * sum(map(int, own + staging))

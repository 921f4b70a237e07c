"""What the default's encryption costs: hits, saves and a busy engine, each beside the same with `store_secret: off`.

`transfer` and `busy` run through shared memory and over TCP. A ratio is the figure with encryption divided by the figure
without, and the CPU time is that of all processes together. The hits and saves have `decline_slow_loads: false` on both sides,
because a declined hit has no speed. The figures are medians of 21 rounds, and of five rounds for the busy engine.

The busy engine has the clients and prompts of `busy`, but its model takes twice as long: a step sleeps 20 ms, plus
0.2 ms for each token. It then moves about 0.2 GB/s. At the full pace, loopback TCP and the cipher fill two cores, and
the figures would show how long the engine waits for a core.

A KV cache in host memory needs one more copy than a GPU's, which DMA makes. So one table has a simulated GPU: the rank takes
the steps for a GPU, and the copies between staging rows and KV blocks are left out.

For the last table, OpenSSL is told that the CPU lacks the instructions VAES and VPCLMULQDQ, as those before Ice Lake and Zen 3
do. Caches and memory stay those of this CPU.
"""

import contextlib
import gc
import os
import platform
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from typing import Any
from unittest import mock

import torch

from bench import busy, transfer
from bench.comparison import BASELINE, MEASURED, Comparison, in_turns
from bench.connectors import Deployment, by_default, remote
from bench.engine import BenchEngine
from bench.harness import KVLEDGER, Findings, Options
from kvledger.worker.memory.layout import CacheLayout

Deploy = Callable[[str], contextlib.AbstractContextManager[Deployment]]
Settings = dict[str, dict[str, Any]]
"""What each side sets."""
Rows = dict[str, dict[str, list[float]]]
WAYS: dict[str, Deploy] = {"through shared memory": by_default, "over TCP": remote}
SETTINGS: Settings = {MEASURED: {}, BASELINE: {"store_secret": "off"}}
WITHOUT_VAES = {"OPENSSL_ia32cap": "~0x0:~0x60000000000"}
WORKS = {1: ("one long save", "one long hit"), transfer.MANY: (f"{transfer.MANY} saves", f"{transfer.MANY} hits")}
"""For each number of prompts that arrive at once."""
CHILD_LIMIT_S = 1800.0
SLOWDOWN = 2
"""The busy engine's steps take so many times as long as those of `busy`."""


def run(options: Options) -> Findings:
    """One table for each way to the store, one for a simulated GPU, and one for an older CPU."""
    found = Findings()

    def add(title: str, rows: Rows) -> None:
        comparison = Comparison(title, "encrypted", "plain")
        comparison.rows.update(rows)
        options.say(comparison.table())
        found.tables.append(comparison.table())
        found.notes[title] = rows

    for way, deploy in WAYS.items():
        options.say(f"  {way}")
        add(way, _measure(deploy, options))
    options.say("  beside a simulated GPU")
    add("through shared memory, beside a simulated GPU", _measure(by_default, options, has_gpu=True))
    if platform.machine() == "x86_64":
        options.say("  without VAES")
        # OpenSSL reads its variable only once in a process.
        with mock.patch.dict(os.environ, WITHOUT_VAES), ProcessPoolExecutor(1, get_context("spawn")) as child:
            rows = child.submit(_measure, by_default, replace(options, say=print)).result(CHILD_LIMIT_S)
        add("through shared memory, without VAES", rows)
    return found


def _measure(deploy: Deploy, options: Options, *, has_gpu: bool = False) -> Rows:
    torch.set_num_threads(1)
    gc.collect()
    gc.freeze()  # as vLLM's engine does once it is up
    comparison = Comparison("", "", "")
    for block_bytes in transfer.BLOCK_BYTES[: 1 if options.quick else None]:
        compare_transfers(comparison, deploy, SETTINGS, block_bytes, options, has_gpu=has_gpu)
    if not has_gpu:
        _busy_engine(comparison, deploy, options)
    return dict(comparison.rows)


def compare_transfers(
    comparison: Comparison,
    deploy: Deploy,
    settings: Settings,
    block_bytes: int,
    options: Options,
    *,
    has_gpu: bool = False,
) -> None:
    """Add the hits and saves of both sides."""
    with contextlib.ExitStack() as stack:
        if has_gpu:
            stack.enter_context(mock.patch("kvledger.worker.memory.layout.HOST_DEVICES", ()))
        sites = {  # a declined hit would have no speed
            side: transfer.start(stack, KVLEDGER, deploy, block_bytes, decline_slow_loads=False, **own)
            for side, own in settings.items()
        }
        if has_gpu:  # only now, because the self-test compares bytes
            stack.enter_context(mock.patch.multiple(CacheLayout, gather=_by_dma, scatter=_by_dma))
            for site in sites.values():  # the self-test's pattern has NaN, which would stop each save
                site.engine.ranks[0].rank_side.threads.save.staging.buffer.zero_()
        time.sleep(0 if options.quick else transfer.START_S)
        for site in sites.values():  # the first save into new memory mostly measures page faults
            site.serve(site.prompts(1), hit=False)
            site.empty_store()
        for _, side in in_turns(options.repetitions(21, 1)):  # single rounds vary much
            site = sites[side]
            for count, works in WORKS.items():
                prompts = site.prompts(count)
                for work, is_hit in zip(works, (False, True), strict=True):
                    speed, cpu = site.serve(prompts, hit=is_hit)
                    comparison.add(f"blocks of {block_bytes >> 10:,} KiB, {work}, GB/s", side, speed)
                    comparison.add(f"blocks of {block_bytes >> 10:,} KiB, {work}, CPU s/GB", side, cpu)
                site.empty_store()


def _by_dma(*_: object) -> None:
    """A copy that takes no CPU time."""


def _forward(tokens: int) -> None:
    time.sleep(SLOWDOWN * (busy.STEP_S + tokens * busy.TOKEN_S))


def _busy_engine(comparison: Comparison, deploy: Deploy, options: Options) -> None:
    shape = busy.shape_for(2 * busy.CLIENTS, busy.TOKENS)
    with contextlib.ExitStack() as stack:
        sites = {}
        for side, own in SETTINGS.items():
            deployment = stack.enter_context(deploy(KVLEDGER))
            with deployment.environment():
                engine = BenchEngine(KVLEDGER, shape, _forward, **deployment.settings, **own)
                stack.enter_context(contextlib.closing(engine))
            sites[side] = busy.Site(engine, 24 if options.quick else busy.REQUESTS)
        for _, side in in_turns(options.repetitions(5, 1)):
            for row, value in zip(busy.ROUND_FIGURES, sites[side].round(), strict=True):
                comparison.add(f"busy engine, {row}", side, value)

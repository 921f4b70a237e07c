"""What the writing of files costs: hits from memory, and a busy engine, each with and without a folder."""

import contextlib
import time
from pathlib import Path

from bench import busy, transfer
from bench.comparison import BASELINE, MEASURED, Comparison, in_turns
from bench.engine import BenchEngine
from bench.folder.stores import local_store, with_folder
from bench.harness import KVLEDGER, Options

NAMES = {MEASURED: "with a disk tier", BASELINE: "without"}
WRITTEN = "files written meanwhile, MiB"
SAVES_IN_A_HIT = 4
"""The save before a hit has a quarter of the hit's bytes. Longer saves would fill the disk during so many rounds."""


def measure_hits(work: Path, options: Options) -> Comparison:
    """Each hit follows a save at once, so the files of that save are still on their way to the disk."""
    comparison = Comparison("hits from memory after a save", NAMES[MEASURED], NAMES[BASELINE])
    stores = {MEASURED: with_folder(work), BASELINE: local_store()}
    rounds = options.repetitions(81, 1)  # a hit takes only 50 ms, so single rounds vary much
    with contextlib.ExitStack() as stack:
        sites = {side: transfer.start_on(stack, store, transfer.BLOCK_BYTES[0]) for side, store in stores.items()}
        time.sleep(0 if options.quick else transfer.START_S)
        for kind, count in transfer.HITS.items():
            options.say(f"    {kind}: {rounds} rounds")
            prompts = {side: _stored_prompts(site, count) for side, site in sites.items()}
            for _, side in in_turns(rounds):
                speed, written_mib = _hit_after_save(sites[side], prompts[side])
                comparison.add(f"{kind}, GB/s", side, speed)
                if side == MEASURED:
                    comparison.add(f"{kind}, {WRITTEN}", side, written_mib)
    return comparison


def _stored_prompts(site: transfer.Site, count: int) -> list[list[int]]:
    prompts = site.prompts(count)
    site.serve(prompts, hit=False)
    site.engine.await_files()
    return prompts


def _hit_after_save(site: transfer.Site, prompts: list[list[int]]) -> tuple[float, float]:
    """The speed of the hit in GB/s, and the MiB that were written during the hit."""
    site.serve(site.prompts(SAVES_IN_A_HIT)[:1], hit=False)
    before = _written_mib()
    speed, _ = site.serve(prompts, hit=True)
    written_mib = _written_mib() - before
    site.engine.await_files()
    return speed, written_mib


def measure_busy_engine(work: Path, options: Options) -> Comparison:
    """The engine of `bench/busy.py`. Each fourth prompt is new, so its files are written during the round."""
    comparison = Comparison("busy engine", NAMES[MEASURED], NAMES[BASELINE])
    rounds = options.repetitions(5, 1)
    shape = busy.shape_for(2 * busy.CLIENTS, busy.TOKENS)
    with contextlib.ExitStack() as stack:
        sites, engines = {}, {}
        for side, store in {MEASURED: with_folder(work), BASELINE: local_store()}.items():
            options.say(f"    {NAMES[side]}: storing the prompts")
            deployment = stack.enter_context(store)
            with deployment.environment():
                engine = engines[side] = BenchEngine(KVLEDGER, shape, busy.forward, **deployment.settings)
                stack.enter_context(contextlib.closing(engine))
            sites[side] = busy.Site(engine, 24 if options.quick else busy.REQUESTS)
            engine.await_files()
        for number, side in in_turns(rounds):
            options.say(f"    {NAMES[side]}: round {number + 1} of {rounds}")
            before = _written_mib()
            for row, value in zip(busy.ROUND_FIGURES, sites[side].round(), strict=True):
                comparison.add(row, side, value)
            if side == MEASURED:
                comparison.add(WRITTEN, side, _written_mib() - before)
            engines[side].await_files()  # these writes must not slow the other side's round
    return comparison


def _written_mib() -> float:
    """What this process has sent to a disk. Both ranks run in this process."""
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counters["write_bytes"]) / (1 << 20)

"""One replay: engines with one connector share a new store. It runs as a child process, which may import another kvledger."""

import itertools
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any
from unittest import mock

from bench.connectors import eviction_flags, new_cluster, on_store
from bench.engine import IDLE_STEP_S, TimedConnector, Turn
from bench.harness import IN_TREE, KVLEDGER
from bench.replay.arrival import Arrival
from bench.replay.background import Background, watching
from bench.replay.clock import Clock, running_clock
from bench.replay.engine import BLOCK, ReplayEngine, Scaled, Tally
from bench.replay.models import MODELS
from harness.audit import store_client
from harness.cluster import Cluster
from harness.progress import Progress, child_main
from kvledger.assembly import Parts
from kvledger.disk.limit import OWN_BYTES, PAGE
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment

MEMORY_BESIDE_FOLDER = 256 << 20
BLOCK_S = 0.002
"""The simulated time for each computed block."""
PROGRESS_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """`blocks` is the store's size, in blocks of full attention. With `folder` it is the folder's size."""

    side: str
    model: str
    blocks: int
    engines: int
    folder: bool = False
    compression: bool = False
    write_back: bool = False
    warm_up: float = 0.0
    """The hits of this share of the requests do not count."""
    record_dir: str | None = None


def replay(
    case: Case, arrivals: Sequence[Arrival], targets: Sequence[str], show: Callable[[int], None] = lambda _: None
) -> Tally:
    """`targets` has the number of each request's engine. `show` hears how many requests are done."""
    writes_back = case.write_back and not MODELS[case.model].end_mib
    layout = Scaled(
        MODELS[case.model], real_kv=case.compression, equal_groups=case.side == IN_TREE, real_steps=writes_back
    )
    memory_bytes = MEMORY_BESIDE_FOLDER if case.folder else max(SMALLEST_SEGMENT, case.blocks * layout.object_bytes)
    check_segment(memory_bytes, source="the replay; choose smaller --sizes")
    with ExitStack() as stack:
        clock = stack.enter_context(running_clock())
        stack.enter_context(mock.patch.object(TimedConnector, "parts", Parts(clock=clock)))
        cluster = _start_master(stack, case.side, memory_bytes, clock)
        if case.side == KVLEDGER:
            cluster.start_owner(shared=True, store_owners=1)
        client = stack.enter_context(closing(store_client(cluster.master_address)))
        settings = _settings(
            case, cluster.metrics_port, stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        )
        engines = []
        for number in range(case.engines):
            stack.enter_context(on_store(cluster.master_address, **_memory_of(case, number, memory_bytes)))
            engine = ReplayEngine(case.side, arrivals, layout, lambda _: None, **settings)
            engines.append(stack.enter_context(closing(engine)))
        background = stack.enter_context(watching(engines, clock, cluster))
        trace_begins = clock() - arrivals[0].at_s
        tally = Tally()
        done = 0
        shown_at = time.monotonic()
        cold = int(case.warm_up * len(arrivals))
        for group in itertools.chain(groups(arrivals[:cold]), groups(arrivals[cold:])):
            if done == cold:
                tally = Tally()
            clock.advance_to(trace_begins + group[0].at_s)
            for engine in engines:
                background.finish(engine)
            chosen = [engines[int(target)] for target in targets[done : done + len(group)]]
            for engine in filter(chosen.__contains__, engines):
                own = [one for one, target in zip(group, chosen, strict=True) if target is engine]
                engine.serve(own, tally, partial(_end_step, engine, clock, background))
                engine.await_files()
            if case.folder:
                client.remove_all(True)  # so only the folder's choice decides what hits
            done += len(group)
            if time.monotonic() > shown_at + PROGRESS_S:
                shown_at = time.monotonic()
                show(done)
    return tally


def _start_master(stack: ExitStack, side: str, memory_bytes: int, clock: Clock) -> Cluster:
    """Only the master gets the clock's library. Processes that start later have real time."""
    usual = os.environ.get("LD_PRELOAD", "")
    stack.enter_context(mock.patch.dict(os.environ, LD_PRELOAD=clock.preload))
    cluster = stack.enter_context(new_cluster(0, memory_bytes, eviction_flags(side)))
    os.environ["LD_PRELOAD"] = usual
    return cluster


def _end_step(engine: ReplayEngine, clock: Clock, background: Background, turn: Turn) -> None:
    clock.advance(BLOCK_S * turn.tokens / BLOCK or IDLE_STEP_S)
    background.finish(engine)
    background.await_eviction()


def _settings(case: Case, metrics_port: int, folder: str) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if case.side == KVLEDGER:
        settings["master_http"] = f"127.0.0.1:{metrics_port}"
        settings["decline_slow_loads"] = False  # loads take real time, so a slow machine would decline hits
    if case.record_dir:
        settings["record_dir"] = case.record_dir
    if case.write_back:
        settings["write_policy"] = "write_back"
    if case.compression:
        settings["compression"] = "zstd"
    if case.folder:
        settings |= {"disk_dir": folder, "disk_size": OWN_BYTES + case.blocks * 2 * PAGE}
    return settings


def _memory_of(case: Case, engine: int, memory_bytes: int) -> dict[str, Any]:
    """As by default, the in-tree connector has the store's memory in a rank. A share for each engine could be too small."""
    return {"mode": "embedded", "global_segment_size": memory_bytes} if case.side != KVLEDGER and not engine else {}


def groups(arrivals: Sequence[Arrival]) -> Iterator[list[Arrival]]:
    """Requests with one timestamp. The limit keeps vLLM's queue short if a trace has no real times."""
    for _, together in itertools.groupby(arrivals, lambda arrival: arrival.at_s):
        while group := list(itertools.islice(together, 64)):
            yield group


def _work(order: dict[str, Any], progress: Progress) -> dict[str, Any]:
    arrivals = [Arrival(at_s, blocks, output_tokens=0) for at_s, blocks in order["arrivals"]]
    return asdict(
        replay(Case(**order["case"]), arrivals, order["targets"], lambda done: progress.send("done", requests=done))
    )


if __name__ == "__main__":
    child_main(_work)

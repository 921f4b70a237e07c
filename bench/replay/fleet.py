"""One replay: engines with one connector share a new store. It runs as a child process, which may import another kvledger."""

import itertools
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any
from unittest import mock

from bench.files import wait_until
from bench.harness import IN_TREE, KVLEDGER
from bench.replay.arrival import Arrival
from bench.replay.engine import BLOCK, Scaled, Tally, serve, shape_for
from bench.replay.models import MODELS
from bench.simulated.engine import SimulatedEngine, Times
from bench.simulated.store import SimulatedStore, simulated_store
from harness.progress import Progress, child_main
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment
from kvledger.tiers.disk.usage import OWN_BYTES, cost

BLOCKS_BESIDE_FOLDER = 32_768
TIMES = Times(step_s=0.0, token_s=0.002 / BLOCK)
"""Each computed block takes 2 ms."""
PROGRESS_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """`blocks` is the store's size, in blocks of full attention. With `folder` it is the folder's size."""

    side: str
    model: str
    blocks: int
    engines: int
    folder: bool = False
    compression: str | None = None
    """kvledger's setting, if it shall not have its default."""
    write_back: bool = False
    warm_up: float = 0.0
    """The hits of this share of the requests do not count."""
    record_dir: str | None = None


def replay(
    case: Case, arrivals: Sequence[Arrival], targets: Sequence[str], show: Callable[[int], None] = lambda _: None
) -> Tally:
    """`targets` has the number of each request's engine. `show` hears how many requests are done."""
    writes_back = case.write_back and not MODELS[case.model].end_mib
    layout = Scaled(MODELS[case.model], equal_groups=case.side == IN_TREE, real_steps=writes_back)
    memory_blocks = BLOCKS_BESIDE_FOLDER if case.folder else case.blocks
    memory_bytes = max(SMALLEST_SEGMENT, memory_blocks * layout.model.block_bytes)
    check_segment(memory_bytes, source="the replay; choose smaller --sizes")
    with ExitStack() as stack:
        store = stack.enter_context(simulated_store(case.side, memory_bytes))
        stack.enter_context(mock.patch("kvledger.tiers.disk.usage.PAGE", 1))  # real files lose nothing to whole pages
        clock = store.clock
        settings = store.settings_for(case.side) | _settings(
            case, stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        )
        engines = []
        for _ in range(case.engines):
            engine = SimulatedEngine(case.side, shape_for(arrivals, layout), TIMES, clock, layout.memory, **settings)
            engine.meanwhile = partial(_end_turn, engine, store)
            engines.append(stack.enter_context(closing(engine)))
        if superseder := _superseder(engines[0]):  # `Parts.clock` does not reach it
            stack.enter_context(mock.patch.object(sys.modules[superseder.__module__], "real_time", clock))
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
                _remove_old_states(engine)
            chosen = [engines[int(target)] for target in targets[done : done + len(group)]]
            for engine in filter(chosen.__contains__, engines):
                own = [one for one, target in zip(group, chosen, strict=True) if target is engine]
                serve(engine, own, tally)
                engine.await_files()
            if case.folder:
                store.client.remove_all(True)  # so only the folder's choice decides what hits
            done += len(group)
            if time.monotonic() > shown_at + PROGRESS_S:
                shown_at = time.monotonic()
                show(done)
    return tally


def _end_turn(engine: SimulatedEngine, store: SimulatedStore) -> None:
    _remove_old_states(engine)
    store.await_eviction()


def _remove_old_states(engine: SimulatedEngine) -> None:
    if superseder := _superseder(engine):
        superseder._queue(lambda: None)  # noqa: SLF001 - its own timer waits in real time
        wait_until(lambda: superseder.wait_idle(1.0), "the removal of old states")


def _superseder(engine: SimulatedEngine) -> Any:
    """None without recurrent state or windows."""
    return engine.connector.scheduler_side._upkeep.superseder if engine.side == KVLEDGER else None  # noqa: SLF001


def _settings(case: Case, folder: str) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if case.side == KVLEDGER:
        settings["decline_slow_loads"] = False  # loads take real time, so a slow machine would decline hits
    if case.record_dir:
        settings["record_dir"] = case.record_dir
    if case.write_back:
        settings["write_policy"] = "write_back"
    if case.compression and case.side == KVLEDGER:
        settings["compression"] = case.compression
    if case.folder:
        settings |= {"disk_dir": folder, "disk_size": OWN_BYTES + case.blocks * cost(MODELS[case.model].block_bytes)}
    return settings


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

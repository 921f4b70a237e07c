"""One replay: engines with one connector share a new store. It runs as a child process, which may import another kvledger."""

import itertools
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from typing import Any

from bench.connectors import new_cluster, on_store
from bench.engine import SCHEDULER_CLOCK
from bench.harness import IN_TREE, KVLEDGER
from bench.replay.arrival import Arrival
from bench.replay.engine import BLOCK, ReplayEngine, Scaled, Tally
from bench.replay.models import MODELS
from harness.audit import store_client
from harness.progress import Progress, child_main
from kvledger.disk.limit import OWN_BYTES, PAGE
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment

SHORTEST_LEASE_S = 0.25
"""A replay runs up to 40 times as fast as its trace, so Mooncake's lease of 10 s is shortened, too."""
LEASE_PER_BLOCK_S = 0.0005
"""A load that outlasts its lease fails, and the in-tree connector may then hang. So the longest prompt must fit into a lease."""
MEMORY_BESIDE_FOLDER = 256 << 20
BLOCK_S = 0.002
"""The scheduler's clock moves so far for each computed block. Without that time, computing would beat every load."""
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
    warm_up: float = 0.0
    """The hits of this share of the requests do not count."""
    record_dir: str | None = None


def replay(
    case: Case, arrivals: Sequence[Arrival], targets: Sequence[str], show: Callable[[int], None] = lambda _: None
) -> Tally:
    """`targets` has the number of each request's engine. `show` hears how many requests are done."""
    layout = Scaled(MODELS[case.model], real_kv=case.compression, equal_groups=case.side == IN_TREE)
    memory_bytes = MEMORY_BESIDE_FOLDER if case.folder else max(SMALLEST_SEGMENT, case.blocks * layout.object_bytes)
    check_segment(memory_bytes, source="the replay; choose smaller --sizes")
    lease_s = max(SHORTEST_LEASE_S, LEASE_PER_BLOCK_S * max(len(one.blocks) for one in arrivals))
    flags = [] if case.folder else [f"--default_kv_lease_ttl={round(lease_s * 1000)}"]
    with ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(0, memory_bytes, flags))
        if case.side == KVLEDGER:
            cluster.start_owner(shared=True, store_owners=1)
        client = stack.enter_context(closing(store_client(cluster.master_address)))
        settings = _settings(
            case, cluster.metrics_port, stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        )
        engines = []
        for number in range(case.engines):
            stack.enter_context(on_store(cluster.master_address, **_memory_of(case, number, memory_bytes)))
            engine = ReplayEngine(case.side, arrivals, layout, _pass_time, **settings)
            engines.append(stack.enter_context(closing(engine)))
        tally = Tally()
        done = 0
        shown_at = time.monotonic()
        cold = int(case.warm_up * len(arrivals))
        for group in itertools.chain(groups(arrivals[:cold]), groups(arrivals[cold:])):
            if done == cold:
                tally = Tally()
            chosen = [engines[int(target)] for target in targets[done : done + len(group)]]
            for engine in filter(chosen.__contains__, engines):
                engine.serve([one for one, target in zip(group, chosen, strict=True) if target is engine], tally)
                engine.await_files()
            if case.folder:
                client.remove_all(True)  # so only the folder's choice decides what hits
            done += len(group)
            if time.monotonic() > shown_at + PROGRESS_S:
                shown_at = time.monotonic()
                show(done)
        if case.side == KVLEDGER:
            tally.declined = sum(engine.connector.snapshot()["loads_declined"] for engine in engines)
    return tally


def _settings(case: Case, metrics_port: int, folder: str) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if case.side == KVLEDGER:
        settings["master_http"] = f"127.0.0.1:{metrics_port}"
    if case.record_dir:
        settings["record_dir"] = case.record_dir
    if case.compression:
        settings["compression"] = "zstd"
    if case.folder:
        settings |= {"disk_dir": folder, "disk_size": OWN_BYTES + case.blocks * 2 * PAGE}
    return settings


def _memory_of(case: Case, engine: int, memory_bytes: int) -> dict[str, Any]:
    """As by default, the in-tree connector has the store's memory in a rank. A share for each engine could be too small."""
    return {"mode": "embedded", "global_segment_size": memory_bytes} if case.side != KVLEDGER and not engine else {}


def _pass_time(tokens: int) -> None:
    SCHEDULER_CLOCK.skipped_s += BLOCK_S * tokens / BLOCK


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

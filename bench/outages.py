"""What a bad store costs: the time of a steady load against no connector, and the waits and hits beside a hung owner."""

import contextlib
import itertools
import statistics
import time
from collections.abc import Callable, Iterator

import torch

from bench import busy
from bench.connectors import new_cluster, on_store
from bench.engine import BenchEngine
from bench.harness import KVLEDGER, RAW, Findings, Options, Row, Samples
from bench.prompts import prompt_of
from bench.replay.engine import REAL_BLOCK_BYTES, Layout, ReplayEngine
from bench.replay.trace import Arrival
from demo.audit import store_client
from demo.cluster import Cluster
from kvledger.mooncake.placement import read_segments

LAYOUT = Layout(block_bytes=REAL_BLOCK_BYTES)
PROMPT_BLOCKS, TOGETHER = 128, 4
FORWARD_S = 0.040
"""A step of 256 tokens sleeps so long. That is 6,400 tokens/s, or 0.8 GB/s of new KV."""
FIRST_TIMEOUT_S = 14.0
"""Not measured: `stall_timeout_s` has 10 s, and begins when the staging memory is full."""
WINDOW_S = 5.0
STORE_BYTES = 1 << 30
HUNG_S, ARRIVALS_PER_S, HIT_TOKENS, PROMPTS_PER_OWNER = 200, 2, 2048, 16
"""An owner hangs for so long. That covers Mooncake's timeout of 60 s, and the quarantine of 120 s after it."""


@contextlib.contextmanager
def _full(cluster: Cluster) -> Iterator[None]:
    """Objects that Mooncake may not evict fill the store."""
    from mooncake.store import ReplicateConfig

    pinned, data = ReplicateConfig(), bytes(REAL_BLOCK_BYTES)
    pinned.with_hard_pin = True
    with contextlib.closing(store_client(cluster.master_address)) as client:
        client.remove_all(True)
        for number in range(STORE_BYTES // REAL_BLOCK_BYTES):
            client.put(f"filler-{number}", data, pinned)
    yield


@contextlib.contextmanager
def _after(action: Callable[[], None]) -> Iterator[None]:
    action()
    yield


TROUBLES: dict[str, Callable[[Cluster], contextlib.AbstractContextManager[None]]] = {
    "is healthy": lambda _: contextlib.nullcontext(),
    "is full": _full,
    "has lost its only owner": lambda cluster: _after(cluster.kill_owner),
    "has a frozen owner": lambda cluster: cluster.frozen(master=False),
    "has a frozen master": lambda cluster: cluster.frozen(master=True),
    "has a dead master": lambda cluster: _after(cluster.kill_master),
}


def run(options: Options) -> Findings:
    """For each trouble a row for the whole time, and a row for the worst window."""
    torch.set_num_threads(1)
    numbers = itertools.count()
    arrivals = (Arrival(0, list(itertools.islice(numbers, PROMPT_BLOCKS)), 0) for _ in itertools.count())
    found, windows = Findings(), options.repetitions(4, 1)
    with on_store():
        plain = ReplayEngine(RAW, [next(arrivals)], LAYOUT).steady(arrivals, WINDOW_S, FORWARD_S, TOGETHER)
    for name, trouble in itertools.islice(TROUBLES.items(), 2 if options.quick else None):
        options.say(f"  the store {name}")
        with (
            new_cluster(owners=1, size=STORE_BYTES) as cluster,
            on_store(cluster.master_address),
            contextlib.closing(ReplayEngine(KVLEDGER, [next(arrivals)], LAYOUT)) as engine,
            trouble(cluster),
        ):
            engine.steady(arrivals, FIRST_TIMEOUT_S, FORWARD_S, TOGETHER)
            times = [engine.steady(arrivals, WINDOW_S, FORWARD_S, TOGETHER) for _ in range(windows)]
        for what, took in (("", statistics.harmonic_mean(times)), (f", worst {WINDOW_S:g} s", max(times))):
            samples = Samples(Row(f"steady load, the store {name}{what}: longer than without a connector", "%"))
            samples.add(KVLEDGER, 100 * (took / plain - 1))
            found.measures.append(samples.measure())
    for threads in (2,) if options.quick else (2, 8):
        options.say(f"  one of two owners hangs, {threads} load threads")
        found.measures.extend(row.measure() for row in _hung_owner(threads, 10 if options.quick else HUNG_S))
    return found


def _hung_owner(threads: int, seconds: int) -> list[Samples]:
    """Prompts of the two owners arrive in turn, at a fixed rate. The column `raw` is the wait before the owner hangs."""
    prompts = [prompt_of(number, HIT_TOKENS + 1) for number in range(2 * PROMPTS_PER_OWNER)]
    shape = busy.shape_for(PROMPTS_PER_OWNER, HIT_TOKENS)  # vLLM's own cache has forgotten a prompt when it comes again
    with new_cluster(owners=1, size=2 * STORE_BYTES) as cluster, on_store(cluster.master_address):
        http = f"127.0.0.1:{cluster.metrics_port}"
        owners = read_segments(http)
        cluster.start_owner()
        owners += set(read_segments(http)) - set(owners)
        for first, owner in enumerate(owners):
            with contextlib.closing(BenchEngine(KVLEDGER, shape, preferred_segment=owner.name)) as writer:
                for prompt in prompts[first::2]:
                    writer.add(prompt)
                    writer.run()
        engine = BenchEngine(KVLEDGER, shape, busy.forward, master_http=http, load_threads=threads)

        def steady(count: int) -> list[busy.Served]:
            begin, stream = time.monotonic(), list(itertools.islice(itertools.cycle(prompts), count))
            return busy.serve(engine, stream, lambda number: time.monotonic() >= begin + number / ARRIVALS_PER_S)

        with contextlib.closing(engine):
            before = steady(len(prompts))
            with cluster.frozen(master=False):
                during = steady(seconds * ARRIVALS_PER_S)
    title = f"one of two owners hangs for {seconds} s, {threads} load threads"
    wait = Samples(Row(f"{title}: longest wait for a first token", "s"))
    loaded = Samples(Row(f"{title}: hits of the healthy owner that were loaded", "%", better="higher"))
    for side, served in ((RAW, before), (KVLEDGER, during)):
        wait.add(side, max(one.wait_s for one in served))
        loaded.add(side, 100 * statistics.mean(one.hit_tokens == HIT_TOKENS for one in served[1::2]))
    return [wait, loaded]

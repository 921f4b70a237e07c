"""The runs of the replay, and the rows that they yield."""

import gc
import itertools
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, replace

from bench.connectors import on_store
from bench.harness import RAW, SIDES, Curve, Findings, Options, Row, Samples, alternating
from bench.replay import caches, store
from bench.replay.empty import EMPTY
from bench.replay.engine import REAL_BLOCK_BYTES, Layout, ReplayEngine, Tally
from bench.replay.trace import Arrival, Trace
from bench.stores import counted, installed
from demo.audit import store_client
from kvledger.memory import SMALLEST_SEGMENT
from kvledger.mooncake.installed import import_store
from kvledger.mooncake.selftest import MARK

LAYERS_FIRST, BLOCKS_FIRST = Layout(), Layout(blocks_first=True)
STORES = {LAYERS_FIRST: (6,), BLOCKS_FIRST: (6, 3, 1.5)}
"""A store has the bytes of the trace's different blocks, divided by this. Layers first is too slow for several sizes."""
SAMPLE_BLOCKS = 500
"""The length of a run without hits. kvledger may pin so many blocks, so it skips no block if the store is slow."""
FORWARD_S = 0.010
SHORTEST_LEASE_S = 0.25
"""A read fails if it takes longer than the lease."""
PROGRESS_S = 10.0
IDEAL = {"LRU cache": caches.lru_hits, "perfect cache": caches.perfect_hits}


def run(trace: Trace, options: Options) -> Findings:
    """All rows, and the share of possible hits by store size."""
    prompts = [arrival.blocks for arrival in trace.arrivals]
    facts = {
        "name": trace.name,
        "requests": len(prompts),
        "blocks": sum(map(len, prompts)),
        "different blocks": caches.distinct(prompts),
        "possible hits": caches.possible_hits(prompts),
    }
    options.say("  " + ", ".join(f"{name}: {value}" for name, value in facts.items()))
    found = Findings(notes={"trace": facts, "replays": []})
    for layout in STORES:
        _compare(trace.arrivals, layout, options, found)
    _cost(trace.arrivals, options, found)
    if not options.quick:
        _real_size(trace.arrivals, options, found)
    return found


def _compare(arrivals: Sequence[Arrival], layout: Layout, options: Options, found: Findings) -> None:
    prompts = [arrival.blocks for arrival in arrivals]
    possible, distinct = caches.possible_hits(prompts), caches.distinct(prompts)
    trials = without_hits(arrivals, layout, options.repetitions(3, 1), options)
    leases = {side: lease_for(arrivals, statistics.median(one[side].seconds for one in trials)) for side in SIDES}
    sizes = sorted({max(int(distinct / part), SMALLEST_SEGMENT // layout.block_bytes) for part in STORES[layout]})
    curve = Curve("hits-by-store-size", "store size, % of the trace's different blocks", "% of the possible hits")
    for size, order in zip(sizes, alternating(len(sizes)), strict=True):
        title = f"{layout.name}, store for {100 * size / distinct:.0f} %"
        options.say(f"  {title}")
        ideal = {name: 100 * hits_of(prompts, size) / max(1, possible) for name, hits_of in IDEAL.items()}
        beside = ", ".join(f"{name} {share:.1f}" for name, share in ideal.items())
        rows = [
            hits := Samples(Row(f"{title}: possible hits reached ({beside})", "%", "higher")),
            stored := Samples(Row(f"{title}: different blocks ever stored", "%", "higher")),
            seconds := Samples(Row(f"{title}: time", "s")),
            scheduler := Samples(Row(f"{title}: scheduler CPU", "s")),
        ]
        for side in order:
            tally, objects = replay(side, arrivals, layout, size, leases[side], options)
            if tally.failed_blocks:
                options.say(f"    {side}: loads of {tally.failed_blocks:,} blocks failed; is the machine busy?")
            if possible:
                hits.add(side, 100 * tally.hits / possible)
            stored.add(side, 100 * objects / distinct)
            seconds.add(side, tally.seconds)
            scheduler.add(side, tally.scheduler_cpu_s)
            setting = {"side": side, "layout": layout.name, "store_blocks": size, "lease_s": leases[side]}
            found.notes["replays"].append(setting | asdict(tally))
        found.measures.extend(row.measure() for row in rows)
        curve.add(100 * size / distinct, hits.medians() | ideal)
    if layout == BLOCKS_FIRST and possible:
        found.curves.append(curve)


def lease_for(arrivals: Sequence[Arrival], sample_s: float) -> float:
    """Mooncake's lease in the time of a replay that needs `sample_s` for `SAMPLE_BLOCKS` blocks."""
    replay_s = sample_s * max(1, sum(len(arrival.blocks) for arrival in arrivals) / SAMPLE_BLOCKS)
    speed = max(1, (arrivals[-1].at_s - arrivals[0].at_s) / replay_s)
    return max(SHORTEST_LEASE_S, store.DEFAULT_LEASE_S / speed)


def replay(
    side: str, arrivals: Sequence[Arrival], layout: Layout, store_blocks: int, lease_s: float, options: Options
) -> tuple[Tally, int]:
    """One connector on a store of its own. Also returns how many different objects were stored."""
    stored: set[str] = set()
    tally, done = Tally(), 0
    with (
        store.running(store_blocks * layout.block_bytes, lease_s) as address,
        installed(counted(import_store().MooncakeDistributedStore, stored)),
        _engines([side], arrivals, layout, address) as [engine],
    ):
        told_at = time.monotonic()
        for group in _groups(arrivals):
            engine.serve(group, tally)
            done += len(group)
            if done == len(arrivals) or time.monotonic() > told_at + PROGRESS_S:
                told_at = time.monotonic()
                options.say(f"    {side}: {done:,} of {len(arrivals):,} requests, {tally.hits:,} blocks hit")
    return tally, sum(MARK not in key for key in stored)


def _cost(arrivals: Sequence[Arrival], options: Options, found: Findings) -> None:
    title = f"{BLOCKS_FIRST.name}, no hits, steps of {1000 * FORWARD_S:g} ms"
    longer = Samples(Row(f"{title}: longer than without a connector (raw: an empty connector)", "%"))
    seconds = Samples(Row(f"{title}: time", "s"))
    for tallies in without_hits(arrivals, BLOCKS_FIRST, options.repetitions(5, 1), options, FORWARD_S):
        for side in (*SIDES, RAW):
            seconds.add(side, tallies[side].answer_s)
            longer.add(side, 100 * (tallies[EMPTY if side == RAW else side].answer_s / tallies[RAW].answer_s - 1))
    found.measures.extend([seconds.measure(), longer.measure()])


def _real_size(arrivals: Sequence[Arrival], options: Options, found: Findings) -> None:
    """Shows how much of the ratio with layers first comes from the small blocks."""
    layout = replace(LAYERS_FIRST, block_bytes=REAL_BLOCK_BYTES)
    seconds = Samples(Row(f"{layout.name}, no hits, blocks of {layout.block_bytes >> 20} MiB: time", "s"))
    for tallies in without_hits(arrivals, layout, 3, options):
        for side in SIDES:
            seconds.add(side, tallies[side].seconds)
    found.measures.append(seconds.measure())


def without_hits(
    arrivals: Sequence[Arrival], layout: Layout, repetitions: int, options: Options, forward_s: float = 0.0
) -> list[dict[str, Tally]]:
    """Both connectors, an empty connector and no connector, in turn, on a store that has room for all blocks."""
    options.say(f"  {layout.name}, no hits, blocks of {layout.block_bytes >> 10} KiB, steps of {1000 * forward_s:g} ms")
    numbers, results = itertools.count(), []
    with (
        store.running(SAMPLE_BLOCKS * layout.block_bytes * 5 // 4) as address,
        closing(store_client(address)) as client,
        _engines([*SIDES, RAW, EMPTY], unshared(arrivals, numbers), layout, address) as engines,
    ):
        for _ in range(1 + repetitions):
            sample, tallies = unshared(arrivals, numbers), {engine.side: Tally() for engine in engines}
            for engine in engines:
                for group in _groups(sample):
                    engine.serve(group, tallies[engine.side], forward_s)
                client.remove_all(True)
            results.append(tallies)
            engines.reverse()
    return results[1:]  # the first round only warms up


def unshared(arrivals: Sequence[Arrival], numbers: Iterator[int]) -> list[Arrival]:
    """The first requests, up to `SAMPLE_BLOCKS` blocks. Each block gets a new number."""
    sample, room = [], SAMPLE_BLOCKS
    for arrival in arrivals:
        if count := min(room, len(arrival.blocks)):
            sample.append(replace(arrival, blocks=list(itertools.islice(numbers, count))))
            room -= count
    return sample


def _groups(arrivals: Sequence[Arrival]) -> Iterator[list[Arrival]]:
    """Requests with one timestamp. The limit keeps vLLM's queue short if a trace has no real times."""
    for _, together in itertools.groupby(arrivals, lambda arrival: arrival.at_s):
        while group := list(itertools.islice(together, 64)):
            yield group


@contextmanager
def _engines(
    sides: Sequence[str], arrivals: Sequence[Arrival], layout: Layout, address: str
) -> Iterator[list[ReplayEngine]]:
    with on_store(address), ExitStack() as stack:
        gc.collect()  # the KV memory of earlier engines
        yield [stack.enter_context(closing(ReplayEngine(side, arrivals, layout))) for side in sides]

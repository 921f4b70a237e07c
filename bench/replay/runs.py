"""The runs of the replay, and the rows that they yield."""

import gc
import itertools
import statistics
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, replace
from typing import Any, NamedTuple

from bench.connectors import new_cluster, on_store
from bench.harness import EMPTY, KVLEDGER, RAW, SIDES, Curve, Findings, Options, Row, Samples, alternating
from bench.replay import caches
from bench.replay.engine import COMPRESSING, FORWARD_S, Layout, ReplayEngine, Tally
from bench.replay.trace import Arrival, Trace
from bench.stores import counted, installed
from harness.audit import store_client
from kvledger.mooncake.codes import is_no_space
from kvledger.mooncake.host.installed import import_store
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment
from kvledger.mooncake.selftest import MARK

LAYERS_FIRST, BLOCKS_FIRST = Layout(), Layout(blocks_first=True)
STORES = (6,)
"""A store has the bytes of the trace's different blocks, divided by this."""
SAMPLE_BLOCKS = 500
"""The length of a run without hits. kvledger may pin so many blocks, so it skips no block if the store is slow."""
DEFAULT_LEASE_S = 10.0
SHORTEST_LEASE_S = 0.25
"""A read fails if it takes longer than the lease."""
PROGRESS_S = 10.0
HEADROOM = 1.5
"""The pace leaves the slower connector so much more time than a short trial suggests."""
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
    _compare(trace.arrivals, options, found)
    _cost(trace.arrivals, options, found)
    return found


def _compare(arrivals: Sequence[Arrival], options: Options, found: Findings) -> None:
    layout, prompts = BLOCKS_FIRST, [arrival.blocks for arrival in arrivals]
    possible, distinct = caches.possible_hits(prompts), caches.distinct(prompts)
    trials = without_hits(arrivals, layout, options.repetitions(3, 1), options)
    pace = pace_for(arrivals, HEADROOM * max(statistics.median(one[side].seconds for one in trials) for side in SIDES))
    lease_s = max(SHORTEST_LEASE_S, DEFAULT_LEASE_S / pace)
    options.say(f"  each side runs {pace:.0f} times as fast as the trace, with a lease of {lease_s:.2f} s")
    found.notes.update(pace=pace, lease_s=lease_s)
    sizes = sorted({max(int(distinct / part), SMALLEST_SEGMENT // layout.block_bytes) for part in STORES})
    curve = Curve("hits-by-store-size", "store size, % of the trace's different blocks", "% of the possible hits")
    for size, order in zip(sizes, alternating(len(sizes)), strict=True):
        title = f"store for {100 * size / distinct:.0f} % of the blocks"
        options.say(f"  {title}")
        ideal = {name: 100 * hits_of(prompts, size) / max(1, possible) for name, hits_of in IDEAL.items()}
        rows = [
            hits := Samples(
                Row(f"{title}: possible hits reached (an LRU cache: {ideal['LRU cache']:.1f})", "%", "higher")
            ),
            compressed := Samples(Row(f"{title}: the same, kvledger with compression", "%", "higher")),
            refused := Samples(Row(f"{title}: refused puts for 100 stored objects", "puts")),
        ]
        for side in (*order, COMPRESSING):
            tally = replay(side, arrivals, layout, Setting(size, lease_s, pace), options)
            if tally.failed_blocks:
                options.say(f"    {side}: loads of {tally.failed_blocks:,} blocks failed; is the machine busy?")
            share = 100 * tally.hits / max(1, possible)
            if side != KVLEDGER:
                compressed.add(KVLEDGER if side == COMPRESSING else side, share)
            if side != COMPRESSING:
                hits.add(side, share)
                refused.add(side, 100 * tally.refused / max(1, tally.stored))
            found.notes["replays"].append({"side": side, "store_blocks": size} | asdict(tally))
        found.measures.extend(row.measure() for row in rows)
        curve.add(100 * size / distinct, hits.medians() | {COMPRESSING: compressed.medians()[KVLEDGER]} | ideal)
    if possible:
        found.curves.append(curve)


def pace_for(arrivals: Sequence[Arrival], sample_s: float) -> float:
    """How many times faster than the trace an engine can run that needs `sample_s` for `SAMPLE_BLOCKS` blocks."""
    replay_s = sample_s * max(1, sum(len(arrival.blocks) for arrival in arrivals) / SAMPLE_BLOCKS)
    return max(1, (arrivals[-1].at_s - arrivals[0].at_s) / replay_s)


class Setting(NamedTuple):
    """What is the same for each side."""

    store_blocks: int
    lease_s: float
    pace: float


def replay(
    side: str, arrivals: Sequence[Arrival], layout: Layout, setting: Setting, options: Options, **settings: Any
) -> Tally:
    """One connector on a store of its own. The connector gets `settings`."""
    stored: set[str] = set()
    tally, done, codes = Tally(), 0, Counter[int]()
    with (
        _store(setting.store_blocks * layout.block_bytes, setting.lease_s) as address,
        installed(counted(import_store().MooncakeDistributedStore, stored, codes)),
        _engines([side], arrivals, layout, address, **settings) as [engine],
    ):
        begin = told_at = time.monotonic()
        for group in _groups(arrivals):
            early_s = begin + (group[0].at_s - arrivals[0].at_s) / setting.pace - time.monotonic()
            tally.late_s = max(tally.late_s, -early_s)
            time.sleep(max(0.0, early_s))
            engine.serve(group, tally)
            engine.await_files()
            done += len(group)
            if done == len(arrivals) or time.monotonic() > told_at + PROGRESS_S:
                told_at = time.monotonic()
                options.say(f"    {side}: {done:,} of {len(arrivals):,} requests, {tally.hits:,} blocks hit")
        if engine.side == KVLEDGER:
            tally.declined = engine.connector.snapshot()["loads_declined"]
    tally.stored = sum(MARK not in key for key in stored)
    tally.refused = sum(count for code, count in codes.items() if is_no_space(code))
    return tally


def _cost(arrivals: Sequence[Arrival], options: Options, found: Findings) -> None:
    title = f"{BLOCKS_FIRST.name}, no hits, steps of {1000 * FORWARD_S:g} ms"
    longer = Samples(Row(f"{title}: longer than without a connector (raw: an empty connector)", "%"))
    seconds = Samples(Row(f"{title}: time", "s"))
    for tallies in without_hits(arrivals, BLOCKS_FIRST, options.repetitions(5, 1), options):
        for side in (*SIDES, RAW):
            seconds.add(side, tallies[side].answer_s)
            longer.add(side, 100 * (tallies[EMPTY if side == RAW else side].answer_s / tallies[RAW].answer_s - 1))
    found.measures.extend([seconds.measure(), longer.measure()])


def without_hits(
    arrivals: Sequence[Arrival], layout: Layout, repetitions: int, options: Options
) -> list[dict[str, Tally]]:
    """Both connectors, an empty connector and no connector, in turn, on a store that has room for all blocks."""
    options.say(f"  {layout.name}, no hits, blocks of {layout.block_bytes >> 10} KiB, steps of {1000 * FORWARD_S:g} ms")
    numbers, results = itertools.count(), []
    with (
        _store(SAMPLE_BLOCKS * layout.block_bytes * 5 // 4) as address,
        closing(store_client(address)) as client,
        _engines([*SIDES, RAW, EMPTY], unshared(arrivals, numbers), layout, address) as engines,
    ):
        for _ in range(1 + repetitions):
            sample, tallies = unshared(arrivals, numbers), {engine.side: Tally() for engine in engines}
            for engine in engines:
                for group in _groups(sample):
                    engine.serve(group, tallies[engine.side])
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
def _store(size: int, lease_s: float = DEFAULT_LEASE_S) -> Iterator[str]:
    """Yields the address of an empty store, whose `size` bytes have one owner."""
    check_segment(size, source="the replay; --requests makes its stores smaller")
    with new_cluster(0, size, [f"--default_kv_lease_ttl={round(lease_s * 1000)}"]) as cluster:
        cluster.start_owner(store_owners=1)
        yield cluster.master_address


@contextmanager
def _engines(
    sides: Sequence[str], arrivals: Sequence[Arrival], layout: Layout, address: str, **settings: Any
) -> Iterator[list[ReplayEngine]]:
    with on_store(address), ExitStack() as stack:
        gc.collect()  # the KV memory of earlier engines
        yield [stack.enter_context(closing(ReplayEngine(side, arrivals, layout, **settings))) for side in sides]

"""What a connector costs if nothing hits: the time of a trace's first prompts, when all their blocks are different."""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace

from bench.connectors import new_cluster, on_store
from bench.harness import EMPTY, RAW, SIDES, Measure, Options, Row, Samples
from bench.replay.arrival import Arrival
from bench.replay.engine import FORWARD_S, Layout, Tally, serve, sleeping_engine
from bench.replay.fleet import groups
from harness.audit import store_client

LAYOUT = Layout(blocks_first=True)
SAMPLE_BLOCKS = 500
"""kvledger may pin so many blocks, so it skips no block if the store is slow."""


def measure(arrivals: Sequence[Arrival], options: Options) -> list[Measure]:
    title = f"blocks first, no hits, steps of {1000 * FORWARD_S:g} ms"
    options.say(f"  {title}")
    longer = Samples(Row(f"{title}: longer than without a connector (raw: an empty connector)", "%"))
    seconds = Samples(Row(f"{title}: time", "s"))
    for tallies in _rounds(arrivals, options.repetitions(5, 1)):
        for side in (*SIDES, RAW):
            seconds.add(side, tallies[side].answer_s)
            longer.add(side, 100 * (tallies[EMPTY if side == RAW else side].answer_s / tallies[RAW].answer_s - 1))
    return [seconds.measure(), longer.measure()]


def _rounds(arrivals: Sequence[Arrival], repetitions: int) -> list[dict[str, Tally]]:
    """Both connectors, an empty connector and no connector, in turn, on a store that has room for all blocks."""
    numbers, results = itertools.count(), []
    with ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(0, SAMPLE_BLOCKS * LAYOUT.block_bytes * 5 // 4))
        cluster.start_owner(store_owners=1)
        client = stack.enter_context(closing(store_client(cluster.master_address)))
        stack.enter_context(on_store(cluster.master_address))
        engines = [
            stack.enter_context(closing(sleeping_engine(side, unshared(arrivals, numbers), LAYOUT, FORWARD_S)))
            for side in (*SIDES, RAW, EMPTY)
        ]
        for _ in range(1 + repetitions):
            sample, tallies = unshared(arrivals, numbers), {engine.side: Tally() for engine in engines}
            for engine in engines:
                for group in groups(sample):
                    serve(engine, group, tallies[engine.side])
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

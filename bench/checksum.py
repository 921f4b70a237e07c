"""What checksums cost on a remote store: kvledger with `store_secret: off`, in turn with the same with `integrity: off`.

The local store cannot show this: without checksums such an engine gets no shared memory.
Two deployments with equal settings can differ in speed for as long as they live. So both sides use one store, and each
repetition has new engines.

The hits and saves are those of `transfer`. The spread is larger than the effect of the checksums.
"""

import contextlib
import statistics
from collections import defaultdict
from dataclasses import replace

import torch

from bench import transfer
from bench.connectors import Deployment, remote
from bench.harness import IN_TREE, KVLEDGER, Findings, Options, Row, Samples, alternating

INTEGRITY = {KVLEDGER: "on", IN_TREE: "off"}
"""The harness compares with the in-tree side. Here kvledger without checksums takes that place."""
WORKS = (transfer.USED_SHORT, transfer.SHORT)
ROUNDS = 4
"""For each pair of engines."""


def run(options: Options) -> Findings:
    """The figure without checksums goes into the column `raw`."""
    torch.set_num_threads(1)
    rows = {
        work: Samples(Row(f"remote store: {work}, with checksums (raw: without)", "GB/s", better="higher"))
        for work in WORKS
    }
    with remote(KVLEDGER) as store:
        for order in alternating(options.repetitions(8, 1)):
            for (work, side), speeds in _one_pair(store, order, 1 if options.quick else ROUNDS).items():
                rows[work].add(side, statistics.median(speeds))
    measures = [row.measure() for row in rows.values()]
    return Findings([replace(measure, in_tree=None, raw=measure.in_tree) for measure in measures])


def _one_pair(store: Deployment, order: tuple[str, str], rounds: int) -> dict[tuple[str, str], list[float]]:
    """The speeds of each work and side. The engines start in this order."""
    speeds = defaultdict(list)
    with contextlib.ExitStack() as stack:
        sites = {
            side: transfer.start_on(
                stack,
                contextlib.nullcontext(store),
                transfer.BLOCK_BYTES[0],
                integrity=INTEGRITY[side],
                store_secret="off",
            )
            for side in order
        }
        for number, turn in enumerate(alternating(1 + rounds)):
            for side in turn:
                prompts = sites[side].prompts(transfer.MANY)
                for work in WORKS:
                    speed, _ = sites[side].serve(prompts, hit=work == transfer.SHORT)
                    if number:  # the first round writes to new pages
                        speeds[work, side].append(speed)
                sites[side].empty_store()
    return speeds

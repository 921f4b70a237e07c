"""Plays the workloads of one seed on each engine, and collects kvledger's losses."""

import contextlib
from dataclasses import replace

from bench.harness import IN_TREE, KVLEDGER, RAW
from tests.simulated.differential.engine import Engine
from tests.simulated.differential.rules import HANDICAPS, Comparison
from tests.simulated.differential.workloads import draw_long_batch, draw_setup, draw_workload

WORKLOADS = 6
"""Of one seed, beside its batch of long prompts. They share their engines, because Mooncake needs a second to close a client."""


def draw(seed, *, writes_back=False):
    setup = draw_setup(seed, writes_back=writes_back)
    workloads = [draw_workload(f"{seed} {number}", setup) for number in range(WORKLOADS)]
    return setup, [*workloads, draw_long_batch(seed)]


def outcomes(side, setup, workloads, store):
    with contextlib.closing(Engine(side, setup, store)) as engine:
        return [engine.play(workload) for workload in workloads]


def compare(setup, workloads, store, earlier=None):
    """One comparison for each workload. `earlier` has the outcomes of the previous release."""
    sides = [outcomes(side, setup, workloads, store) for side in (KVLEDGER, IN_TREE)]
    comparisons = []
    plain = Engine(RAW, setup, store)
    for workload, ours, in_tree, before in zip(workloads, *sides, earlier or [None] * len(workloads), strict=True):
        comparison = Comparison(setup, workload, ours, in_tree, [plain.play(workload)], before)
        for share in HANDICAPS if comparison.losses() else ():
            smaller = Engine(RAW, replace(setup, cache_tokens=int(share * setup.cache_tokens)), store)
            comparison.plain += [plain.play(workload, speed=share), smaller.play(workload)]
        comparisons.append(comparison)
    return comparisons

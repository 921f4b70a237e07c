"""A store with four memory owners: what it costs to keep each prompt on one owner, and what that saves when an owner stops.

The store has 128 prompts of 8 blocks when one of its storage nodes stops.
"""

import contextlib
from functools import partial

import torch

from bench import transfer
from bench.connectors import Deployment, eviction_flags, new_cluster, on_store
from bench.harness import IN_TREE, KVLEDGER, RAW, Findings, Options, Row, Samples, alternating

OWNERS, OWNER_BYTES = 4, 1 << 30
ROUNDS_KEPT = 8
"""So many rounds of prompts are in the store when the owner stops. They fill half of it."""
SIDES = (IN_TREE, KVLEDGER, RAW)


def run(options: Options) -> Findings:
    """The column `raw` is kvledger without placement: Mooncake then spreads the blocks at random."""
    torch.set_num_threads(1)
    title = f"{OWNERS} owners (raw: kvledger without placement)"
    speeds = {
        count: Samples(Row(f"{title}: {work}", "GB/s", better="higher"))
        for count, work in ((transfer.MANY, transfer.SHORT), (1, transfer.LONG))
    }
    kept = Samples(Row(f"{title}: hits that stay when one owner stops", "%", better="higher"))
    with contextlib.ExitStack() as stack:
        clusters = {side: stack.enter_context(new_cluster(OWNERS, OWNER_BYTES, eviction_flags(side))) for side in SIDES}
        sites = {}
        for side, cluster in clusters.items():
            address, port = cluster.master_address, cluster.metrics_port
            settings = {KVLEDGER: {"master_http": f"127.0.0.1:{port}"}, RAW: {"master_http": "off"}}.get(side, {})
            deployment = Deployment(address, port, cluster.pids, partial(on_store, address), settings)
            connector = IN_TREE if side == IN_TREE else KVLEDGER
            sites[side] = transfer.start(stack, connector, partial(_given, deployment), transfer.BLOCK_BYTES[0])
        for order in alternating(options.repetitions(9, 1)):
            for count, samples in speeds.items():
                for side in (order[0], RAW, order[1]):
                    samples.add(side, _hit_speed(sites[side], count))
        for side, site in sites.items():
            options.say(f"  {side}: one owner stops")
            rounds = [site.prompts(transfer.MANY) for _ in range(options.repetitions(ROUNDS_KEPT, 1))]
            for prompts in rounds:
                site.serve(prompts, hit=False)
            site.engine.forget()
            clusters[side].stop_owner()
            kept.add(side, 100 * sum(site.hit_share(prompts) for prompts in rounds) / len(rounds))
    return Findings([samples.measure() for samples in (*speeds.values(), kept)])


def _given(deployment: Deployment, _side: str) -> contextlib.AbstractContextManager[Deployment]:
    return contextlib.nullcontext(deployment)


def _hit_speed(site: transfer.Site, count: int) -> float:
    prompts = site.prompts(count)
    site.serve(prompts, hit=False)
    speed, _ = site.serve(prompts, hit=True)
    site.empty_store()
    return speed

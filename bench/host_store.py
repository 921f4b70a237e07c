"""The store of a host: what shared memory gains in a cluster.

All rows are kvledger's own. The column `raw` has the same hits over TCP.
"""

import contextlib
import time
from collections.abc import Iterator
from functools import partial

import torch

from bench import transfer
from bench.connectors import Deployment, new_cluster, on_store
from bench.harness import KVLEDGER, RAW, Findings, Options, Row, Samples

MEMORY_BYTES = 1 << 30
TITLE = "an owner on the same host (raw: over TCP)"


def run(options: Options) -> Findings:
    """Hits from the memory of two clusters, in turn."""
    torch.set_num_threads(1)
    rows = {work: Samples(Row(f"{TITLE}: {work}", "GB/s", better="higher")) for work in transfer.HITS}
    clusters = {KVLEDGER: _cluster(shared=True), RAW: _cluster(shared=False)}
    with contextlib.ExitStack() as stack:
        sites = {side: transfer.start_on(stack, one, transfer.BLOCK_BYTES[0]) for side, one in clusters.items()}
        time.sleep(0 if options.quick else transfer.START_S)
        for turn in range(options.repetitions(7, 1)):
            for work, count in transfer.HITS.items():
                for side in sorted(sites, reverse=turn % 2 == 1):
                    site, prompts = sites[side], sites[side].prompts(count)
                    site.serve(prompts, hit=False)
                    rows[work].add(side, site.serve(prompts, hit=True)[0])
                    site.empty_store()
    return Findings([samples.measure() for samples in rows.values()])


@contextlib.contextmanager
def _cluster(*, shared: bool) -> Iterator[Deployment]:
    with new_cluster(0, MEMORY_BYTES) as cluster:
        cluster.start_owner(shared=shared)
        address = cluster.master_address
        yield Deployment(address, cluster.metrics_port, cluster.pids, partial(on_store, address))

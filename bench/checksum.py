"""What checksums cost on a remote store: kvledger with its defaults, in turn with kvledger with `integrity: off`.

The local store cannot show this: without checksums an engine gets no shared memory.
"""

import contextlib
from dataclasses import replace

import torch

from bench import transfer
from bench.connectors import remote
from bench.harness import IN_TREE, KVLEDGER, RAW, Findings, Options, Row, Samples

INTEGRITY = {KVLEDGER: "on", IN_TREE: "off"}
"""The harness compares with the in-tree side. Here kvledger without checksums takes that place."""


def run(options: Options) -> Findings:
    """The figure without checksums goes into the column `raw`."""
    torch.set_num_threads(1)
    rows = {
        work: Samples(Row(f"remote store: {work}, with checksums (raw: without)", "GB/s", better="higher"))
        for work in (transfer.SHORT, transfer.USED_SHORT)
    }
    with contextlib.ExitStack() as stack:
        sites = {
            side: transfer.start(stack, KVLEDGER, remote, transfer.BLOCK_BYTES[0], integrity=integrity)
            for side, integrity in INTEGRITY.items()
        }
        for work, side, (rate, _) in transfer.measure(sites, options.repetitions(7, 1)):
            if work in rows and side != RAW:
                rows[work].add(side, rate)
    measures = [row.measure() for row in rows.values()]
    return Findings([replace(measure, in_tree=None, raw=measure.in_tree) for measure in measures])

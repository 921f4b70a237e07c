"""What `compression: zstd` saves, and what it costs on one core."""

import time

import torch

from bench import real_kv
from bench.harness import KVLEDGER, Findings, Options, Row, Samples
from bench.transfer import BLOCK_BYTES
from kvledger.worker.memory.compression import pack, unpack

TOTAL_BYTES = 32 << 20


def run(options: Options) -> Findings:
    """Rows for each block size. Raises RuntimeError if the bytes do not come back."""
    found = Findings()
    for block_bytes in BLOCK_BYTES:
        title = f"compression of real bf16 KV, blocks of {block_bytes >> 10:,} KiB"
        names = (("ratio", "×"), ("pack", "GB/s"), ("unpack", "GB/s"))
        samples = [Samples(Row(f"{title}: {name}", unit, better="higher")) for name, unit in names]
        original = torch.empty(TOTAL_BYTES // block_bytes, block_bytes, dtype=torch.uint8)
        real_kv.fill(original)
        for _ in range(options.repetitions(9)):
            rows, begin = original.clone().numpy(), time.thread_time()
            sizes, packed = list(map(pack, rows)), time.thread_time()
            right, end = all(map(unpack, rows, sizes)), time.thread_time()
            if not right or (rows != original.numpy()).any():
                raise RuntimeError("unpacking changed the KV")
            figures = TOTAL_BYTES / sum(sizes), TOTAL_BYTES / 1e9 / (packed - begin), TOTAL_BYTES / 1e9 / (end - packed)
            for sample, figure in zip(samples, figures, strict=True):
                sample.add(KVLEDGER, figure)
        found.measures.extend(sample.measure() for sample in samples)
    return found

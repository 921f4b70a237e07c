"""The CPU time of a full master for each put, and the room that its evictions leave unused, by `--eviction_ratio`."""

import ctypes
import hashlib
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

from mooncake.store import MooncakeDistributedStore

from bench.connectors import new_cluster
from bench.node.cases import Case, Figure
from bench.transfer import cpu_seconds
from kvledger.local_store.master import EVICTION_RATIO, WATERMARK
from kvledger.mooncake.master_metrics import read_space

RATIOS = (0.003, EVICTION_RATIO, 0.05)
"""That of kvledger 0.5, kvledger's own, and Mooncake's default."""
OBJECT_BYTES = 640
PUTS_PER_S, KEYS_PER_PUT = 10_000, 64


class Writer:
    """Owns the store's memory, and puts objects with new keys of the usual length."""

    def __init__(self, master_address: str, keys: int) -> None:
        self._store: Any = MooncakeDistributedStore()
        self._source = ctypes.create_string_buffer(OBJECT_BYTES)
        self._puts = 0
        size = int(keys * OBJECT_BYTES / WATERMARK) >> 12 << 12
        if code := self._store.setup("127.0.0.1", "P2PHANDSHAKE", size, 0, "tcp", "", master_address):
            raise RuntimeError(f"Mooncake's set-up has failed with code {code}")
        self._store.register_buffer(ctypes.addressof(self._source), OBJECT_BYTES)

    def put(self, count: int) -> int:
        """Returns how many objects the store has refused."""
        numbers, self._puts = range(self._puts, self._puts + count), self._puts + count
        keys = [f"kvl2@0123456789abcdef@r0of8@g0@{hashlib.sha256(b'%d' % n).hexdigest()}" for n in numbers]
        codes = self._store.batch_put_from(keys, [ctypes.addressof(self._source)] * count, [OBJECT_BYTES] * count)
        return count - int(codes.count(0))

    def close(self) -> None:
        self._store.close()


def cpu_of_master(pid: int) -> float:
    return cpu_seconds([pid]) - time.process_time()


def measure(_stack: ExitStack, case: Case) -> Iterator[Figure]:
    for ratio in RATIOS:
        with (
            new_cluster(owners=0, master_flags=[f"--eviction_ratio={ratio}", "--minloglevel=1"]) as cluster,
            closing(Writer(cluster.master_address, case.keys)) as writer,
        ):
            for _ in range(case.keys // 500):
                writer.put(500)
            calls = min(case.keys, 15 * PUTS_PER_S) // KEYS_PER_PUT
            cpu_s, begin, refused, fills = cpu_of_master(cluster.pids[0]), time.monotonic(), 0, []
            for call in range(calls):
                time.sleep(max(0.0, begin + call * KEYS_PER_PUT / PUTS_PER_S - time.monotonic()))
                refused += writer.put(KEYS_PER_PUT)
                if call % 23 == 0:
                    space = read_space(f"127.0.0.1:{cluster.metrics_port}")
                    fills.append(space.used["memory"] / space.capacity["memory"])
            cpu_s, puts = cpu_of_master(cluster.pids[0]) - cpu_s, calls * KEYS_PER_PUT
        title = f"eviction ratio {ratio}" + " (default)" * (ratio == EVICTION_RATIO)
        yield Figure(f"{title}, a put", "µs of CPU", 1e6 * cpu_s, puts)
        yield Figure(f"{title}, unused memory", "%", 100 * (1 - statistics.mean(fills)))
        yield Figure(f"{title}, refused puts", "%", 100 * refused, puts)

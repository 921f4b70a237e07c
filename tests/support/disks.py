"""A Mooncake master that keeps objects on disk."""

import contextlib
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.audit import store_client
from harness.cluster import running_master
from kvledger.mooncake.selftest import MARK
from tests.support.processes import wait_until

QUICK_TIER = {
    "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
    "MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": "1",  # Mooncake writes only full buckets
    "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(256 << 20),
}
EVICT_ALL = ("--eviction_high_watermark_ratio=0.0000001", "--eviction_ratio=1", "--default_kv_lease_ttl=2000")


@dataclass
class DiskStore:
    """The master's addresses, and Mooncake's own client."""

    master_address: str
    metrics_port: int
    client: Any

    def await_eviction(self, keys: list[str]) -> None:
        """Wait until each object is on a disk and not in memory."""

        def evicted() -> bool:
            time.sleep(2.5)  # each question renews the lease that keeps an object in memory
            places = [self.client.get_replica_desc(key) for key in keys]
            return all(copies and not any(copy.is_memory_replica() for copy in copies) for copies in places)

        wait_until(evicted)


@contextlib.contextmanager
def disk_store(folder: Path, *flags: str) -> Iterator[Any]:
    """A master that evicts every object from memory as soon as it may. Its log is in the folder."""
    with (
        running_master(folder, *EVICT_ALL, *flags) as master,
        contextlib.closing(store_client(master.master_address)) as client,
    ):
        yield DiskStore(master.master_address, master.metrics_port, client)


def without_self_tests(keys: Iterable[str]) -> list[str]:
    """The SSD tier may keep a self-test's objects after their removal."""
    return [key for key in keys if MARK not in key]

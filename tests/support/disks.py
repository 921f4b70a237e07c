"""A Mooncake master that keeps objects on disk."""

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from harness.audit import store_client
from harness.children import end_session, start_session
from kvledger.local_store.daemon import master_command
from kvledger.local_store.ports import free_ports
from kvledger.mooncake.client import master_answers

QUICK_TIER = {
    "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
    "MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": "1",  # Mooncake writes only full buckets
    "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(256 << 20),
}
EVICT_ALL = ("--eviction_high_watermark_ratio=0.0000001", "--eviction_ratio=1", "--default_kv_lease_ttl=2000")


def wait_until(condition: Callable[[], object], timeout_s: float = 60.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{condition} is still false after {timeout_s} s")
        time.sleep(0.1)


class DiskStore:
    """The master's addresses, and Mooncake's own client."""

    def __init__(self) -> None:
        self.port, self.metrics_port = free_ports(2)
        self.master_address = f"127.0.0.1:{self.port}"
        self.client: Any = None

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
    store = DiskStore()
    command = [*master_command(store.port, store.metrics_port), *EVICT_ALL, *flags]
    with contextlib.ExitStack() as stack:
        stack.callback(end_session, start_session(command, folder / "master.log", "ab"))
        wait_until(lambda: master_answers(store.master_address, 1.0))
        store.client = store_client(store.master_address)
        stack.callback(store.client.close)
        yield store

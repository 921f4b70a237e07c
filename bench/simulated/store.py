"""A real Mooncake store that evicts, and whose leases end in simulated time."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any
from unittest import mock

from bench.connectors import eviction_flags, new_cluster, on_store
from bench.engine import BOUND_S
from bench.files import wait_until
from bench.harness import KVLEDGER
from bench.simulated.clock import MasterClock, master_clock
from bench.stores import watermark_of
from harness.audit import store_client
from harness.cluster import Cluster
from kvledger.mooncake.master_http import read_metrics

EVICTION_POLL_S = 0.005
"""The master looks at its watermark every 10 ms."""


class SimulatedStore:
    """Made by `simulated_store`."""

    def __init__(self, cluster: Cluster, clock: MasterClock, client: Any) -> None:
        self.clock = clock
        self.client = client
        self._master_http = f"127.0.0.1:{cluster.metrics_port}"
        self._watermark = watermark_of(cluster.pids[0])

    def settings_for(self, side: str) -> dict[str, Any]:
        """With these, kvledger knows as much of this store as it knows of its default local store."""
        return {"master_http": self._master_http} if side == KVLEDGER else {}

    def await_eviction(self) -> None:
        """Wait until the store is below its watermark, or a whole eviction has found only leases. Raises TimeoutError."""
        attempts: list[float] = []

        def has_ended() -> bool:
            found = read_metrics(self._master_http, BOUND_S)
            attempts.append(found.get("attempted_evictions_total", 0))
            has_room = found.get("allocated_bytes", 0) <= self._watermark * found.get("total_capacity_bytes", 0)
            return has_room or attempts[-1] >= attempts[0] + 2  # the first may have begun before the last save

        wait_until(has_ended, "the master's eviction", EVICTION_POLL_S)


@contextlib.contextmanager
def simulated_store(side: str, memory_bytes: int) -> Iterator[SimulatedStore]:
    """The master evicts as by the side's defaults. Engines that are made inside the block use this store."""
    with contextlib.ExitStack() as stack:
        clock = stack.enter_context(master_clock())
        usual = os.environ.get("LD_PRELOAD", "")
        stack.enter_context(mock.patch.dict(os.environ, LD_PRELOAD=clock.preload))
        cluster = stack.enter_context(new_cluster(0, memory_bytes, eviction_flags(side)))
        os.environ["LD_PRELOAD"] = usual  # only the master gets the simulated time
        cluster.start_owner(shared=True, store_owners=1)
        stack.enter_context(on_store(cluster.master_address))
        client = stack.enter_context(contextlib.closing(store_client(cluster.master_address)))
        yield SimulatedStore(cluster, clock, client)

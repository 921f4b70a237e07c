"""Lets the background work of a replay end between two steps, so that no hit depends on which thread is faster.

A real step takes long enough for that work. The step of a replay takes almost no time.
"""

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

from bench.engine import BOUND_S
from bench.harness import IN_TREE, KVLEDGER
from bench.replay.engine import ReplayEngine
from bench.stores import watermark_of
from harness.cluster import Cluster
from kvledger.mooncake.master_http import read_metrics
from kvledger.scheduler.lookup.service import LookupService

POLL_S = 0.0005
EVICTION_POLL_S = 0.005
"""The master looks at its watermark every 10 ms."""


class Background:
    """The work of both connectors and of their master. Made by `watching`."""

    def __init__(self, cluster: Cluster, lookups: list[Any]) -> None:
        self._master_http = f"127.0.0.1:{cluster.metrics_port}"
        self._watermark = watermark_of(cluster.pids[0])
        self._lookups = lookups

    def finish(self, engine: ReplayEngine) -> None:
        """Wait for the engine's lookups and transfers. Raises TimeoutError."""
        if engine.side == IN_TREE:  # its lookups block the step
            worker = engine.rank.connector_worker
            queues = worker.kv_send_thread.request_queue, worker.recv_request_queue
            _await(lambda: not any(queue.unfinished_tasks for queue in queues), "a transfer")
        elif engine.side == KVLEDGER:
            _await(lambda: all(lookup.done for lookup in self._lookups), "a lookup")
            self._lookups.clear()
            _await(lambda: engine.rank.rank_side.wait_idle(1.0), "a transfer")
            if order := getattr(engine.connector.scheduler_side, "store_order", None):  # releases up to 0.7.0 have none
                _await(lambda: order.renewals.flush(1.0), "the renewal of long prompts")
            if superseder := _superseder(engine):
                superseder._queue(lambda: None)  # noqa: SLF001 - its own timer waits in real time
                _await(lambda: superseder.wait_idle(1.0), "the removal of old states")

    def await_eviction(self) -> None:
        """Wait until the store is below its watermark, or a whole eviction has found only leases. Raises TimeoutError."""
        attempts: list[float] = []

        def has_ended() -> bool:
            found = read_metrics(self._master_http, BOUND_S)
            attempts.append(found.get("attempted_evictions_total", 0))
            has_room = found.get("allocated_bytes", 0) <= self._watermark * found.get("total_capacity_bytes", 0)
            return has_room or attempts[-1] >= attempts[0] + 2  # the first may have begun before the last save

        _await(has_ended, "the master's eviction", EVICTION_POLL_S)


@contextlib.contextmanager
def watching(engines: list[ReplayEngine], clock: Callable[[], float], cluster: Cluster) -> Iterator[Background]:
    """Notes kvledger's lookups, and gives `clock` to its removal of old states, which `Parts.clock` does not reach."""
    lookups: list[Any] = []
    ask = LookupService.ask

    def noted(*arguments: Any, **named: Any) -> Any:
        lookups.append(ask(*arguments, **named))
        return lookups[-1]

    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(LookupService, "ask", noted))
        if superseder := _superseder(engines[0]):
            stack.enter_context(mock.patch.object(sys.modules[superseder.__module__], "real_time", clock))
        yield Background(cluster, lookups)


def _superseder(engine: ReplayEngine) -> Any:
    """None without recurrent state or windows, and in the early releases that `--against` can run."""
    superseder = getattr(engine.connector.scheduler_side, "superseder", None) if engine.side == KVLEDGER else None
    return superseder if superseder and hasattr(sys.modules[superseder.__module__], "real_time") else None


def _await(has_ended: Callable[[], bool], what: str, pause_s: float = POLL_S) -> None:
    deadline = time.monotonic() + BOUND_S
    while not has_ended():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} has not ended after {BOUND_S:g} s")
        time.sleep(pause_s)

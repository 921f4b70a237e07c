"""The store goes away and comes back: the engine goes on, and so do saves and hits."""

import gc
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from conformance.event_traces import check
from harness.cluster import Cluster, running_cluster
from harness.faults import Fault
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.codes import Code
from kvledger.runtime.syscalls import trim_heap
from tests.support.live import PROMPT, LiveEngine, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.relay import relay_to

pytestmark = [pytest.mark.long, pytest.mark.starts_first]

RECOVERED_S = 60.0
"""Longest time from the store's return to the first hit."""
QUICK: dict[str, Any] = {"breaker_open_s": 0.2, "lookup_timeout_s": 0.5, "retry_backoff_s": 0.05}
CLIENT_MIB = 24
"""What one client of Mooncake takes from the heap."""


@pytest.fixture
def cluster(tmp_path) -> Iterator[Cluster]:
    with running_cluster(tmp_path, 32 << 20) as running:
        yield running


class Customer:
    """Sends the engine one request after the other, each twice: the second may be a hit in the store."""

    def __init__(self, engine: LiveEngine) -> None:
        self.engine = engine
        self._sent = 0

    def hits(self) -> bool:
        """Whether a prompt that was never seen before is found in the store when it comes again."""
        self._sent += 1
        prompt = [1000 + self._sent, *PROMPT]
        hit = 0
        for time_ in ("first", "second"):
            self.engine.add(f"{time_} {self._sent}", prompt, max_tokens=2)
            hit += self.engine.run_to_idle(timeout_s=RECOVERED_S)
            assert self.engine.scheduler.reset_prefix_cache()  # core's own; what is stored stays
        return hit > 0

    def hits_soon(self) -> None:
        """Hits come back without anybody's help."""
        wait_until(self.hits, RECOVERED_S, 0.1)


def steps(engine: LiveEngine, count: int, pause_s: float) -> None:
    """A model that takes its time for a token."""
    for _ in range(count):
        engine.step()
        time.sleep(pause_s)


def anonymous_mib() -> int:
    gc.collect()
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    return int(status.partition("RssAnon:")[2].split()[0]) >> 10


def test_an_outage_uses_up_no_attempt_of_a_request_that_runs_on(store, tmp_path):
    """Most of its saves are not even tried: the rank leaves the store alone meanwhile. In the model it is the same."""
    few: dict[str, Any] = {"max_store_attempts": 1, "breaker_failures": 1, "breaker_open_s": 0.02}
    with live_engine(store, trace_dir=str(tmp_path), **few) as engine:
        rank = engine.clients["rank0"]
        rank.add(Fault(operation="exists", code=int(Code.RPC_FAIL)))
        engine.add("a", PROMPT, max_tokens=40)
        steps(engine, 20, 0.02)
        assert engine.connector.snapshot()["store_jobs"]["unavailable"] > 1
        assert engine.stored_keys() == []
        rank.clear()
        steps(engine, 15, 0.02)
        engine.assert_right()
        assert len(engine.stored_keys()) == 5
    (verdict,) = check.check_all([*tmp_path.iterdir()])
    assert verdict.accepted, verdict.story()


@pytest.mark.parametrize("process", ["master", "owner"])
def test_the_master_or_the_memory_owner_is_killed_and_comes_back(cluster, process):
    with live_engine(cluster, **QUICK) as engine:
        customer = Customer(engine)
        assert customer.hits()
        getattr(cluster, f"kill_{process}")()
        assert not customer.hits()
        engine.assert_idle()
        if process == "master":
            callers = set().union(*(client.callers for client in engine.clients.values()))
            assert threading.current_thread().name not in callers, "a step has called the store"
            assert engine.connector.snapshot()["store_jobs"]["unavailable"] > 0
        getattr(cluster, f"start_{process}")()
        customer.hits_soon()
        wait_until(lambda: not engine.poisoned(), RECOVERED_S, 0.5)  # a dead owner's objects stay listed for a while
        engine.assert_right()


def test_one_of_two_memory_owners_is_lost_for_good(cluster):
    with live_engine(cluster, **QUICK) as engine:
        customer = Customer(engine)
        cluster.start_owner()
        for _ in range(6):
            assert customer.hits()
        cluster.kill_owner()
        customer.hits_soon()
        wait_until(lambda: not engine.poisoned(), RECOVERED_S, 0.5)  # a dead owner's objects stay listed for a while
        engine.assert_right()


def test_the_embedded_store_is_killed(tmp_path):
    """The next one has another address, and an engine that nobody restarts finds it, or starts it."""
    with (
        running_local_store(tmp_path, 32 << 20) as store,
        live_engine(store, ranks=2, around=on_embedded(tmp_path, embedded_linger_s=0.0), **QUICK) as engine,
    ):
        customer, attachment = Customer(engine), engine.connector._sides.attachment
        engine.store = attachment
        assert customer.hits()
        first = attachment.info.pid
        os.kill(first, signal.SIGKILL)
        assert attachment.wait_ended(RECOVERED_S)
        customer.hits_soon()
        assert attachment.info.pid != first
        engine.assert_right()
        attachment.stop()


def test_the_clients_of_an_ended_local_store_leave_no_memory_in_the_engine(tmp_path):
    with (
        running_local_store(tmp_path, 32 << 20) as store,
        live_engine(store, around=on_embedded(tmp_path, embedded_linger_s=0.0)) as engine,
    ):
        customer, attachment = Customer(engine), engine.connector._sides.attachment
        engine.store = attachment
        assert customer.hits()
        trim_heap()  # otherwise the next clients could use what earlier tests have freed
        before = anonymous_mib()
        for _ in range(2):
            os.kill(attachment.info.pid, signal.SIGKILL)
            assert attachment.wait_ended(RECOVERED_S)
            customer.hits_soon()
        # An old client is closed only after the new one has joined.
        wait_until(lambda: anonymous_mib() < before + CLIENT_MIB / 2, pause_s=0.5)
        attachment.stop()


def test_the_network_to_the_master_is_half_open_for_a_while(cluster):
    with (
        relay_to(cluster.master_address) as relay,
        live_engine(cluster, master_server_address=relay.address, **QUICK) as engine,
    ):
        customer = Customer(engine)
        assert customer.hits()
        relay.fall_silent()
        engine.run(engine.add("known", engine.requests["first 1"].prompt_token_ids, max_tokens=2).is_finished)
        assert engine.clients["lookup"]._inner._in_flight, "the engine waited for the store"
        assert not customer.hits()
        relay.hear_again()
        customer.hits_soon()
        engine.assert_right()

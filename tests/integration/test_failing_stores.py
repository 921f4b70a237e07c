"""Each kind of store with each way to fail, and the store's return. The masters are real, and all time limits are the defaults."""

import contextlib
import os
import random
import signal
import threading
import time

import pytest

from harness.cluster import running_cluster
from harness.faults import Fault
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.codes import Code
from kvledger.mooncake.reconnecting import ReconnectingClient
from kvledger.tiers.disk.tier import DiskTier
from tests.support import live
from tests.support.live import live_engine, on_embedded
from tests.support.processes import wait_until

pytestmark = pytest.mark.starts_first

AT_ONCE, HIT = 4, 16
NOTICED_S, RECOVERED_S = 3.0, 90.0
NO_HANG_S = 20.0
"""A call to a frozen master takes 30 s."""
# No kernel runs, so computing takes no time, and every load would be declined.
ENGINE = {"num_blocks": 129, "max_num_batched_tokens": 512, "lookup_wait_s": 0.01, "decline_slow_loads": False}


class Remote:
    """An engine, and its store that will fail. With `has_other_tier`, new prompts must hit during the failure."""

    has_other_tier = False

    def __init__(self, stack, tmp_path, healthy_store):
        self.stack, self.path, self.healthy_store = stack, tmp_path, healthy_store
        self.rng = random.Random(0)
        self.store = stack.enter_context(self.running_store())
        self.engine = self.start_engine()

    def running_store(self):
        return running_cluster(self.path, 32 << 20)

    def start_engine(self, **settings):
        return self.stack.enter_context(live_engine(self.store, **ENGINE, **settings))

    def master_pid(self):
        return self.store.pids[0]

    def clients(self):
        return list(self.engine.clients.values())

    def kill(self):
        self.store.kill_master()

    def restart(self):
        self.store.start_master()

    def new_prompts(self):
        return [self.rng.choices(range(100, 400), k=HIT + 1) for _ in range(AT_ONCE)]

    def hits_new_prompts(self):
        prompts = self.new_prompts()
        save(self.engine, prompts)
        return hits(self.engine, prompts)

    def hits_in_store(self):
        return self.hits_new_prompts()


class RemoteWithDisk(Remote):
    has_other_tier = True

    def start_engine(self, **settings):
        return super().start_engine(disk_dir=str(self.path / "disk"), **settings)

    def hits_in_store(self):
        prompts = self.new_prompts()
        save(self.engine, prompts)
        DiskTier(self.path / "disk").clear(bool)
        return hits(self.engine, prompts)


class LocalWithDisk(RemoteWithDisk):
    def running_store(self):
        return running_local_store(self.path / "store", 32 << 20)

    def start_engine(self):
        return super().start_engine(around=on_embedded(self.path / "store", embedded_linger_s=0.0))

    def master_pid(self):
        return self.store.info.master_pid

    def kill(self):
        os.kill(self.master_pid(), signal.SIGKILL)

    def restart(self):
        """The engine does that."""


class Old(Remote):
    has_other_tier = True

    def start_engine(self):
        self.writer = super().start_engine(cache_prefix=self.path.name)
        both = f"{self.store.master_address} to {self.healthy_store.master_address}"
        return super().start_engine(cache_prefix=self.path.name, master_server_address=both)

    def clients(self):
        return [client for name, client in self.engine.clients.items() if name.endswith("old")]

    def hits_in_store(self):
        prompts = self.new_prompts()
        save(self.writer, prompts)
        return hits(self.engine, prompts)


def answer(engine, prompts):
    requests = [engine.add(f"r{len(engine.requests)}", prompt, 1) for prompt in prompts]
    engine.run(lambda: all(request.is_finished() for request in requests), timeout_s=NO_HANG_S)
    return requests


def save(engine, prompts):
    requests = answer(engine, prompts)
    engine.run_to_idle(timeout_s=NO_HANG_S)
    engine.await_files()
    assert engine.scheduler.reset_prefix_cache()
    return requests


def hits(engine, prompts):
    return all(engine.computed[request.request_id] == 1 for request in save(engine, prompts))


@contextlib.contextmanager
def dead(world):
    world.kill()
    yield
    world.restart()


@contextlib.contextmanager
def frozen(world):
    os.kill(world.master_pid(), signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(world.master_pid(), signal.SIGCONT)


@contextlib.contextmanager
def slow(world):
    """The master runs only for a moment every 1.5 s."""
    is_over = threading.Event()

    def throttle():
        while not is_over.wait(0.01):
            with frozen(world):
                is_over.wait(1.5)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(NO_HANG_S)


@contextlib.contextmanager
def refusing(world):
    """The clients get the code of a master that does not lead. A single master never says that."""
    for client in world.clients():
        for operation in ("exists", "put", "get", "remove"):
            client.add(Fault(operation=operation, code=int(Code.UNAVAILABLE_IN_CURRENT_STATUS)))
    yield
    for client in world.clients():
        client.clear()


@pytest.mark.parametrize("failure", [dead, frozen, refusing, slow])
@pytest.mark.parametrize("kind", [LocalWithDisk, Remote, RemoteWithDisk, Old])
def test_a_failing_store_costs_only_its_own_hits_and_is_used_again(kind, failure, tmp_path, store):
    with contextlib.ExitStack() as stack:
        world = kind(stack, tmp_path, store)
        wait_until(world.hits_in_store, RECOVERED_S)
        with failure(world):
            noticed_at = time.monotonic() + NOTICED_S
            wait_until(lambda: time.monotonic() >= noticed_at)  # the manual's promise is a time
            for _ in range(3):
                answer(world.engine, world.new_prompts())
            if world.has_other_tier:
                wait_until(world.hits_new_prompts, NO_HANG_S, 0.2)
        world.engine.run_to_idle(timeout_s=RECOVERED_S)
        wait_until(world.hits_in_store, RECOVERED_S, 0.2)
        world.engine.assert_outputs()
        world.engine.assert_idle()


def test_a_slow_join_of_a_restarted_store_keeps_the_priority_of_the_engine(tmp_path, store, monkeypatch):
    """A transfer thread that stays silent gets the lowest priority, and Mooncake's new threads would inherit that."""
    connect, priorities = live.connect, []

    def put_threads():
        return {thread for thread in threading.enumerate() if thread.name == "kvledger-put"}

    def connect_slowly(settings, *, name, **sizes):
        if name == "rank0":
            wait_until(lambda: put_threads() - first_put_threads)
            priorities.append(os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))
        return connect(settings, name=name, **sizes)

    with contextlib.ExitStack() as stack:
        world = LocalWithDisk(stack, tmp_path, store)
        first_put_threads = put_threads()
        monkeypatch.setattr(live, "connect", connect_slowly)
        # If the watch noticed the store's end first, it would join, and no transfer thread would wait.
        monkeypatch.setattr(ReconnectingClient, "check", lambda _: None)
        world.store.stop()
        wait_until(world.hits_in_store, RECOVERED_S, 0.2)
    assert priorities == [os.getpriority(os.PRIO_PROCESS, threading.get_native_id())]

"""A client of the local store when that has ended: who joins the next one, who waits, what the new handle knows."""

import threading
from typing import Any, ClassVar

import pytest

from kvledger.errors import StoreError
from kvledger.local_store.rejoin import rejoining
from kvledger.mooncake.client import UNREACHABLE
from kvledger.mooncake.codes import Code
from kvledger.mooncake.join import join_for_engine
from kvledger.mooncake.reconnecting import ReconnectingClient
from kvledger.runtime.faults import Faults
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from tests.support.limits import HANG_S


class Lease:
    """A lease on stores that end when a test says so."""

    def __init__(self) -> None:
        self.number = 1
        self.ended = False
        self.none_starts = False
        self.held = threading.Event()
        self.held.set()
        self.starting = threading.Event()

    @property
    def master_address(self) -> str:
        return f"store {self.number}"

    def alive(self) -> bool:
        return not self.ended

    def renew(self, _settings: Any) -> None:
        self.starting.set()
        assert self.held.wait(HANG_S)
        if self.none_starts:
            raise StoreError("local store", None, "none starts")
        self.number, self.ended = self.number + 1, False


class Handle:
    """Says where it is connected: one answer per key, the store's number."""

    refused: ClassVar[set[int]] = set()

    def __init__(self, address: str) -> None:
        self.number = int(address.split()[1])
        self.memory: dict[int, int] = {}
        self.closed = False

    def count_faults_in(self, faults: Faults) -> None:
        self.faults = faults

    def exists(self, keys: list[str]) -> list[int]:
        assert not (keys and self.closed)
        return [self.number] * len(keys)

    def register(self, ptr: int, size: int) -> None:
        if size in self.refused:
            raise StoreError("register_buffer", None, "refused")
        self.memory[ptr] = size

    def unregister(self, ptr: int) -> None:
        del self.memory[ptr]

    def close(self, timeout_s: float) -> None:
        self.closed = True


@pytest.fixture
def made() -> list[Handle]:
    return []


@pytest.fixture
def lease() -> Lease:
    return Lease()


@pytest.fixture
def client(lease, made, monkeypatch):
    def connect(settings, **_):
        made.append(Handle(settings.master_server_address))
        return made[-1]

    monkeypatch.setattr(ReconnectingClient, "start", lambda _: None)
    own = Storage(settings=load_settings({}, {}), master=lease.master_address).client()
    return join_for_engine(
        rejoining(connect, lease), own, segment_bytes=0, buffer_bytes=0, name="test", local_store_runs=lease.alive
    )


def test_the_watch_alone_does_not_restart_a_store_that_was_stopped(client, lease):
    lease.ended = True
    client.check()
    client.check()
    assert not lease.starting.is_set()


def test_a_store_that_was_away_and_then_ends_is_restarted_by_the_watch(client, lease, made):
    made[0].number = Code.RPC_FAIL
    client.check()
    lease.ended = True
    assert client.exists(["a"]) == [Code.RPC_FAIL]
    client.check()
    assert client.exists(["a"]) == [2]


def test_the_next_call_goes_to_the_next_store_whose_handle_knows_the_memory(client, lease, made):
    client.register(1, 10)
    client.register(2, 20)
    client.unregister(1)
    lease.ended = True
    assert client.health() == UNREACHABLE
    assert client.exists(["a", "b"]) == [2, 2]
    assert [(h.memory, h.closed) for h in made] == [({2: 20}, True), ({2: 20}, False)]


def test_while_one_caller_joins_the_others_hear_at_once_that_there_is_no_store(client, lease):
    lease.ended = True
    lease.held.clear()
    answers: list[list[int]] = []
    first = threading.Thread(target=lambda: answers.append(client.exists(["a"])))
    first.start()
    assert lease.starting.wait(HANG_S)
    assert client.exists(["b", "c"]) == [Code.RPC_FAIL] * 2
    lease.held.set()
    first.join(HANG_S)
    assert answers == [[2]]


def test_where_none_starts_every_call_tries_again(client, lease, made):
    client.count_faults_in(faults := Faults("rank 0"))
    lease.ended = lease.none_starts = True
    assert client.exists(["a"]) == [Code.RPC_FAIL]
    lease.none_starts = False
    assert client.exists(["a"]) == [2]
    assert (faults.counts(), [h.faults for h in made]) == ({"join StoreError": 1}, [faults, faults])


def test_a_handle_that_does_not_take_the_memory_is_not_used(client, lease, made, monkeypatch):
    client.register(1, 10)
    lease.ended = True
    monkeypatch.setattr(Handle, "refused", {10})
    assert client.exists(["a"]) == [Code.RPC_FAIL]
    monkeypatch.setattr(Handle, "refused", set())
    assert client.exists(["a"]) == [2]
    assert [h.closed for h in made] == [True, True, False]


def test_once_closed_it_joins_nothing(client, lease, made):
    client.close(1.0)
    lease.ended = True
    assert client.health() == UNREACHABLE
    assert (lease.starting.is_set(), len(made), made[0].closed) == (False, 1, True)


def test_a_handle_that_comes_after_the_close_is_closed(client, lease, made):
    lease.ended = True
    lease.held.clear()
    joining = threading.Thread(target=client.exists, args=([],))
    joining.start()
    assert lease.starting.wait(HANG_S)
    client.close(0.0)
    lease.held.set()
    joining.join(HANG_S)
    assert [h.closed for h in made] == [True, True]

"""The watch of a master, round by round."""

import threading

import pytest

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger.errors import StoreError
from kvledger.faults import Faults
from kvledger.health import Health
from kvledger.mooncake import reconnecting
from kvledger.mooncake.codes import Code
from kvledger.mooncake.reconnecting import ReconnectingClient, Route
from tests.support.processes import wait_until

AWAY = [Code.RPC_FAIL]


@pytest.fixture
def backend():
    made = MemoryStore()
    made.objects["a"] = b"wrong"
    return made


def watch(client, **changed):
    parts = {"join": None, "test": None, "answers": lambda: True, "wait_s": 30.0, "name": "rank0"} | changed
    return ReconnectingClient(client, Route(**parts), Health(Faults("rank 0")))


def test_nobody_else_calls_a_frozen_master(backend):
    store, gate = FaultyStore(backend), Gate()
    client = watch(store, wait_s=0.5)
    store.add(Fault(operation="exists", gate=gate))
    client.check()
    client.check()
    assert (client.exists(["a"]), store.calls("exists")) == (AWAY, 1)
    gate.open()
    wait_until(lambda: client.check() or client.exists(["a"]) == [1])


def test_a_removal_during_an_outage_comes_before_any_other_call(backend):
    store = FaultyStore(backend)
    client = watch(store)
    for operation in ("exists", "remove"):
        store.add(Fault(operation=operation, code=int(Code.RPC_FAIL)))
    client.check()
    assert client.remove(["a"]) == AWAY
    client.check()
    store.clear()
    assert (client.exists(["a"]), "a" in backend.objects) == (AWAY, True)
    client.check()
    assert client.exists(["a"]) == [0]


def test_a_late_join_needs_an_answer_and_a_test_and_knows_the_memory(backend, monkeypatch):
    monkeypatch.setattr(reconnecting, "JOIN_AGAIN_S", 0.0)
    answers, works, joins = threading.Event(), threading.Event(), []

    def test(_client):
        if not works.is_set():
            raise StoreError("self-test (put)", None, "no owner is reached")

    client = watch(None, join=lambda: joins.append(1) or backend, test=test, answers=answers.is_set)
    client.register(4096, 8)
    for event in (answers, works):
        client.check()
        assert (client.has_joined(), client.exists(["a"])) == (False, AWAY)
        event.set()
    client.check()
    assert (client.has_joined(), client.exists(["a"]), joins) == (True, [1], [1])
    assert 4096 in backend.registered

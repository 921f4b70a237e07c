"""The start-up self-test: a store that keeps what it is given passes, any other is named with step, code and remedy."""

import mmap

import pytest

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger.errors import StoreError
from kvledger.keys import KeySpace
from kvledger.mooncake import selftest
from kvledger.mooncake.selftest import self_test

KEYS = KeySpace(namespace="ns", cache_prefix="mine")


class Store(FaultyStore):
    """The first calls of the operation have the fault."""

    def __init__(self, operation, times=1, **fault) -> None:
        self.backend = MemoryStore()
        super().__init__(self.backend, label=lambda _, key: key, spares_self_test=False)
        for call in range(1, times + 1):
            self.add(Fault(operation=operation, call=call, **fault))

    def register(self, ptr, size):
        assert ptr % mmap.PAGESIZE == 0, "RDMA registers whole pages"
        super().register(ptr, size)

    def put_keys(self) -> list[str]:
        return [key for operation, (key,) in self.asked if operation == "put"]


@pytest.mark.parametrize("full_for", [0, 2], ids=["at once", "after it has evicted"])
def test_a_store_that_works_passes_and_nothing_is_left_behind(full_for, monkeypatch):
    monkeypatch.setattr(selftest, "RETRY_PAUSE_S", 0.0)
    store = Store("put", full_for, code=-200)
    self_test(store, KEYS)
    assert len(store.put_keys()) == full_for + 1
    assert store.put_keys()[0].startswith(KEYS.prefix())
    assert (store.backend.objects, store.registered) == ({}, {})


@pytest.mark.parametrize(
    ("operation", "fault", "step", "code", "says"),
    [
        ("put", {"code": -101}, "put", -101, "no process gives the store memory"),
        ("put", {"code": -800}, "put", -800, "MC_USE_IPV6"),
        ("put", {"code": -900}, "put", -900, "master_server_address"),
        ("put", {"code": -54_321}, "put", -54_321, "logs of the master"),
        ("put", {"error": RuntimeError("broke")}, "put", None, "RuntimeError: broke"),
        ("exists", {"code": -900}, "exist", -900, "master"),
        ("put", {"code": 0}, "exist", None, r"answered \[0\] where \[1\]"),
        ("get", {"code": -800}, "get", -800, "local_hostname"),
        ("get", {"code": -707}, "get", -707, "default_kv_lease_ttl"),
        ("get", {"code": 17}, "get", None, r"answered \[17\]"),
        ("get", {"code": selftest.OBJECT_BYTES}, "compare", None, "do not use this store"),
        ("remove", {"code": -706, "transfer": True}, "remove", -706, "so remove it later"),
    ],
)
def test_a_store_that_does_not_is_named_with_step_code_and_remedy(monkeypatch, *, operation, fault, step, code, says):
    monkeypatch.setattr(selftest, "DEAD_OWNER_S", 0.0)
    store = Store(operation, **fault)
    with pytest.raises(StoreError, match=says) as caught:
        self_test(store, KEYS)
    assert (caught.value.operation, caught.value.code) == (f"self-test ({step})", code)
    assert (store.backend.objects, store.registered) == ({}, {})


def test_an_answer_without_an_entry_is_named():
    store = MemoryStore()  # a `FaultyStore` would turn this answer into a code, as Mooncake's client does
    store.get = lambda *_: []
    with pytest.raises(StoreError, match=r"self-test \(get\).*answered \[\]") as caught:
        self_test(store, KEYS)
    assert (caught.value.code, store.objects, store.registered) == (None, {}, {})


@pytest.mark.parametrize(("step", "code"), [("put", -800), ("exists", 0), ("get", -800), ("get", -704), ("get", -712)])
def test_an_owner_that_has_just_died_does_not_fail_the_test(monkeypatch, step, code):
    monkeypatch.setattr(selftest, "RETRY_PAUSE_S", 0.0)
    store = Store(step, 3, code=code)
    assert self_test(store, KEYS)
    assert len(set(store.put_keys())) == 4, "a key whose put has failed may still be taken"
    assert (store.backend.objects, store.registered) == ({}, {})


def test_a_pause_that_outlasts_the_lease_of_the_read_does_not_fail_the_test():
    store = Store("get", code=-707)
    assert self_test(store, KEYS)
    assert (store.backend.objects, store.registered) == ({}, {})


def test_a_store_that_stays_full_is_warned_of_and_no_more(monkeypatch, caplog):
    monkeypatch.setattr(selftest, "RETRY_FOR_S", 0.05)
    monkeypatch.setattr(selftest, "RETRY_PAUSE_S", 0.01)
    store = Store("put", 100, code=-200)
    self_test(store, KEYS)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert (store.backend.objects, store.registered) == ({}, {})


def test_a_call_that_does_not_end_is_an_error_in_time():
    gate = Gate()
    store = Store("put", gate=gate)
    with pytest.raises(StoreError, match=r"self-test \(put\).*no answer within 0\.05 s.*MC_USE_IPV6"):
        self_test(store, KEYS, timeout_s=0.05)
    gate.open()

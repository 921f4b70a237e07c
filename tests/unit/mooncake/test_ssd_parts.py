"""The buffers through which parts come from the SSD tier. test_disks.py has the real tier."""

import ctypes
from unittest import mock

import pytest

from harness.faults import Fault, FaultyStore
from harness.memory_store import MemoryStore
from kvledger.errors import StoreError
from kvledger.mooncake import buffers, native
from kvledger.mooncake.codes import Code
from kvledger.mooncake.ssd_parts import Part, PartReader
from tests.support.clock import FakeClock
from tests.support.storage import client_at

OBJECT = b"12345678"


def read(reader, store, offset):
    target = ctypes.create_string_buffer(b"..")
    (code,) = reader.read(store, lambda _: len(OBJECT), [Part("key", ctypes.addressof(target), 2, offset)])
    return code, target.value


def test_one_buffer_serves_many_reads_but_no_part_beyond_the_object():
    reader, store = PartReader(len(OBJECT), 120), MemoryStore({"key": OBJECT})
    assert [read(reader, store, offset) for offset in (0, 7, 6)] == [
        (2, b"12"),
        (Code.INVALID_PARAMS, b".."),
        (2, b"78"),
    ]


def test_a_buffer_that_may_get_late_bytes_rests_and_counts_against_the_limit():
    clock = FakeClock()
    reader, store = PartReader(len(OBJECT), 120, clock), FaultyStore(MemoryStore({"key": OBJECT}))
    store.add(Fault(operation="get", code=Code.TRANSFER_FAIL))
    assert read(reader, store, 0) == (Code.TRANSFER_FAIL, b"..")
    store.clear()
    assert read(reader, store, 0) == (Code.NO_AVAILABLE_HANDLE, b"..")
    clock.now = 120
    assert read(reader, store, 0) == (2, b"12")


def read_all(reader, store, keys, size_of=lambda _: len(OBJECT)):
    target = ctypes.create_string_buffer(2)
    return reader.read(store, size_of, [Part(key, ctypes.addressof(target), 2, 0) for key in keys])


def faulty(**fault):
    faults = [Fault(operation="get", call=1, **fault)] if fault else []
    return FaultyStore(MemoryStore({"a": OBJECT, "b": OBJECT}), faults=faults)


def test_each_object_is_read_once_and_each_part_gets_its_own_bytes():
    store, target = faulty(), ctypes.create_string_buffer(b"....")
    parts = [Part(key, ctypes.addressof(target) + at, 1, 7 - at) for at, key in enumerate("abca")]
    assert PartReader(8, 120).read(store, lambda _: 8, parts) == [1, 1, Code.OBJECT_NOT_FOUND, 1]
    assert (target.value, store.calls("get")) == (b"87.5", 3)


@pytest.mark.parametrize(
    ("code", "goes_on"), [(Code.RPC_FAIL, False), (Code.TRANSFER_FAIL, False), (Code.LEASE_EXPIRED, True)]
)
def test_no_further_object_is_read_from_a_store_that_does_not_answer(code, goes_on):
    assert read_all(PartReader(99, 120), faulty(code=int(code)), "ab") == [code, 2 if goes_on else code]


@pytest.mark.parametrize(("size", "code"), [(0, Code.INVALID_PARAMS), (Code.OBJECT_NOT_FOUND,) * 2])
def test_an_object_without_a_size_gets_no_buffer(size, code):
    assert read_all(PartReader(99, 120), store := faulty(), "a", lambda _: size) == [code]
    assert store.registered == {}


def test_an_object_that_is_shorter_than_its_master_said_gives_no_bytes_of_the_object_before():
    reader, store = PartReader(8, 120), MemoryStore({"key": OBJECT})
    read(reader, store, 0)
    store.objects["key"] = b"abc"
    assert read(reader, store, 2) == (Code.INVALID_PARAMS, b"..")


@pytest.mark.parametrize(("max_bytes", "code"), [(12, 2), (11, Code.NO_AVAILABLE_HANDLE)])
def test_a_larger_object_needs_another_buffer_within_the_limit(max_bytes, code):
    assert read_all(PartReader(max_bytes, 120), faulty(), "aba", {"a": 4, "b": 8}.get) == [2, code, 2]


def test_a_buffer_in_use_is_given_to_nobody_else(monkeypatch):
    reader, store, inner = PartReader(8, 120), faulty(), []
    read_all(reader, store, "a")
    monkeypatch.setattr(store, "get", lambda *_: inner.extend(read_all(reader, faulty(), "b")) or [8])
    assert (read_all(reader, store, "a"), inner) == ([2], [Code.NO_AVAILABLE_HANDLE])


def test_refused_memory_does_not_count_against_the_limit():
    reader, refusing = PartReader(8, 120), mock.Mock(**{"register.side_effect": StoreError("register", None, "no")})
    assert (read_all(reader, refusing, "a"), read_all(reader, faulty(), "a")) == ([Code.NO_AVAILABLE_HANDLE], [2])


def test_after_an_exception_the_buffer_rests_for_the_whole_quarantine_and_outlives_its_reader():
    clock = FakeClock(1000)
    reader, store = PartReader(8, 120, clock), faulty(error=RuntimeError())
    with pytest.raises(RuntimeError):
        read_all(reader, store, "a")
    clock.now = 1119
    assert read_all(reader, store, "a") == [Code.NO_AVAILABLE_HANDLE]
    clock.now = 1120
    assert read_all(reader, store, "a") == [2]
    assert store.registered.keys() <= {buffer.address for buffer in buffers._NEVER_FREED}


@pytest.mark.parametrize(("buffer_bytes", "max_bytes"), [(64, 64), (0, 32 << 20)])
def test_a_client_gives_its_reader_the_size_of_its_buffer_and_the_quarantine(monkeypatch, buffer_bytes, max_bytes):
    monkeypatch.setattr(native, "PartReader", made := mock.create_autospec(PartReader))
    settings = client_at("127.0.0.1:1", local_buffer_size="32MiB", quarantine_s=777)
    native.MooncakeClient(mock.Mock(), settings, segment_bytes=0, buffer_bytes=buffer_bytes, name="rank0")
    made.assert_called_once_with(max_bytes, 777)

"""The buffers through which parts come from the SSD tier. test_disks.py has the real tier."""

import ctypes

from harness.faults import Fault, FaultyStore
from harness.memory_store import MemoryStore
from kvledger.mooncake.codes import Code
from kvledger.mooncake.ssd_parts import Part, PartReader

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
    now = 0
    reader, store = PartReader(len(OBJECT), 120, lambda: now), FaultyStore(MemoryStore({"key": OBJECT}))
    store.add(Fault(operation="get", code=Code.TRANSFER_FAIL))
    assert read(reader, store, 0) == (Code.TRANSFER_FAIL, b"..")
    store.clear()
    assert read(reader, store, 0) == (Code.NO_AVAILABLE_HANDLE, b"..")
    now = 120
    assert read(reader, store, 0) == (2, b"12")

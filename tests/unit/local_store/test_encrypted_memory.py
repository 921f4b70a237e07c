"""The buffers that a rank with a secret shares with the daemon."""

import numpy as np

from harness.memory_store import MemoryStore
from kvledger.local_store.encrypted_memory import EncryptedMemory
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.mooncake.encrypted import EncryptedClient
from kvledger.secret import Secret
from tests.support.ciphers import cipher_of
from tests.support.clock import FakeClock
from tests.support.secret_files import FIRST


def test_a_buffer_rests_if_the_connection_has_ended_under_its_put(monkeypatch):
    """The daemon may still read the buffer, and would store the next object's bytes under this object's name."""
    places, clock, row = [], FakeClock(), np.zeros(64, np.uint8)
    monkeypatch.setattr(SharedMemory, "owners", lambda _: frozenset({"near"}))
    monkeypatch.setattr(SharedMemory, "put", lambda _self, _names, pointers, *_, **__: places.extend(pointers))
    memory = EncryptedMemory(
        EncryptedClient(MemoryStore(), cipher_of(Secret(FIRST)), 10.0, clock), lambda: None, "rank"
    )
    memory.allocate(len(row))
    for seconds in (0.0, 9.0, 2.0):
        clock.now += seconds
        assert memory.put(["kvl2@space@r0@g0@00"], [row.ctypes.data], [len(row)], keep=False) is None
    first, second, third = places
    assert first == third != second

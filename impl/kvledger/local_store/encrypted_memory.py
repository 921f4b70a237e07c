"""Shared memory for a rank that encrypts its objects (`mooncake/encrypted.py`). The daemon sees only encrypted bytes."""

import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvledger.cipher import Cipher, Range, Shape
from kvledger.local_store.shared_memory import Located, SharedMemory
from kvledger.mooncake.buffers import Buffer
from kvledger.mooncake.encrypted import CALL_BYTES, EncryptedClient

FILE_BYTES = 8 * CALL_BYTES
"""Of the shared file, beside twice the size of the staging rows. Only pages that were written take memory."""


class _NotSharedError(Exception):
    """The connection has ended, or the shared file is full of buffers because many puts have hung."""


@dataclass(frozen=True, slots=True)
class EncryptedLocated(Located):
    """Gives only plain bytes that are authentic. `objects` are the encrypted ones."""

    names: dict[str, str]
    cipher: Cipher

    def read(self, key: str, pointer: int, most: int, offset: int = 0) -> int:
        shape = self._shape(key)
        size = min(most, shape.size - offset) if shape else 0
        is_authentic = shape and size > 0 and self._decrypt(key, shape, [(pointer, size, offset)])
        return size if is_authentic else 0

    def size_of(self, key: str) -> int:
        return shape.size if (shape := self._shape(key)) else 0

    def read_ranges(self, key: str, whole: int, ranges: Sequence[Range]) -> int:
        shape = self._shape(key)
        is_authentic = shape and shape.size == whole and self._decrypt(key, shape, ranges)
        return sum(size for _, size, _ in ranges) if is_authentic else 0

    def _shape(self, key: str) -> Shape | None:
        return Shape.of_stored(key, self.objects[key][1]) if key in self.objects else None

    def _decrypt(self, key: str, shape: Shape, ranges: Sequence[Range]) -> bool:
        return self.cipher.decrypt(key, self.names[key], self.objects[key][0], shape, ranges)


class EncryptedMemory(SharedMemory):
    """Takes plain keys and plain objects. Thread-safe."""

    def __init__(self, client: EncryptedClient, connect: Callable[[], socket.socket | None], name: str) -> None:
        super().__init__(client.inner, connect, name)
        self._cipher = client.cipher
        self._transit = client.new_transit(self._new_buffer)
        self._used_bytes = 0
        self._growing = threading.Lock()

    def allocate(self, size: int) -> None:
        """The staging rows hold plain bytes, so they stay private. The daemon gets a file with buffers instead."""
        super().allocate(2 * size + FILE_BYTES)

    def locate(self, keys: list[str]) -> Located | None:
        names = dict(zip(keys, self._cipher.names(keys), strict=True))
        if (located := super().locate(list(names.values()))) is None:
            return None
        objects = {key: located.objects[name] for key, name in names.items() if name in located.objects}
        return EncryptedLocated(located.view, objects, names, self._cipher)

    def put(
        self, keys: list[str], pointers: Sequence[int], sizes: list[int], *, keep: bool, owners: Sequence[str] = ()
    ) -> list[int] | None:
        put = super().put

        def send(names: list[str], places: list[int], stored: list[int]) -> list[int]:
            if (codes := put(names, places, stored, keep=keep, owners=owners)) is None:
                raise _NotSharedError  # the daemon may still read the buffer, so that goes to quarantine
            return codes

        if not self.owners() or not self.owners().issuperset(owners[:1]):  # or each object would be encrypted twice
            return None
        try:
            return self._transit.put(keys, pointers, sizes, send)
        except _NotSharedError:
            return None

    def _new_buffer(self, size: int) -> Buffer:
        with self._growing:
            if self._staging is None or not self._staging.holds(self._used_bytes, size):
                raise _NotSharedError
            self._used_bytes += size
            return Buffer(self._staging.address + self._used_bytes - size, size, self._staging)

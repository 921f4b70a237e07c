"""Reads and writes a tier for an engine with `secret_file`, so that the tier sees only encrypted objects."""

import ctypes
import mmap
import threading
from collections.abc import Sequence

from kvledger.cipher import ENCRYPTION_BYTES, Cipher
from kvledger.tiers.interface import Answer, Rows, Stored, Tier

WRITE_BYTES = 8 << 20
"""So many encrypted bytes go to the tier at once, or one object if that is larger."""


class TierCipher:
    """Thread-safe. The keys are of format 4, and so are hidden already."""

    def __init__(self, cipher: Cipher) -> None:
        self._cipher = cipher
        self._of_thread = threading.local()

    def read_each(self, tier: Tier, keys: Sequence[str], rows: Rows) -> list[Answer]:
        """Like `Tier.read_each`. An object that is not authentic has the size 0.

        Each row needs room for `ENCRYPTION_BYTES` more.
        """
        most = rows.size + ENCRYPTION_BYTES
        if most > rows.pitch:
            raise ValueError(f"rows of {rows.pitch} bytes have no room for encrypted objects of {most} bytes")
        answers = tier.read_each(keys, rows._replace(size=most))
        for number, (key, size) in enumerate(zip(keys, answers, strict=True)):
            if isinstance(size, int):
                row = rows.address(number)
                answers[number] = self._cipher.decrypt_whole(key, key, row, size, row) if size <= most else 0
        return answers

    def write_new(self, tier: Tier, objects: Sequence[Stored], *, durable: bool) -> list[Stored]:
        """Like `Tier.write_new`. Only the keys and sizes of the result are valid."""
        pitch = max((one.size for one in objects), default=0) + ENCRYPTION_BYTES
        pitch += -pitch % mmap.PAGESIZE  # whole pages can be written past the page cache
        count = max(1, WRITE_BYTES // pitch)
        rows, new = Rows(self._memory(count * pitch), pitch, pitch), list[Stored]()
        for first in range(0, len(objects), count):
            some = [self._encrypted(one, rows, number) for number, one in enumerate(objects[first : first + count])]
            new += tier.write_new(some, durable=durable)
        return new

    def _encrypted(self, plain: Stored, rows: Rows, number: int) -> Stored:
        source = ctypes.addressof(ctypes.c_char.from_buffer(plain.row))
        size = self._cipher.encrypt(plain.key, plain.key, source, plain.size, rows.address(number))
        return Stored(plain.key, rows.row(number), size)

    def _memory(self, size: int) -> memoryview:
        if len(getattr(self._of_thread, "memory", b"")) < size:
            self._of_thread.memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        return memoryview(self._of_thread.memory)

"""The file `usage`: the limit and the counters that all writers of a disk tier share. `docs/internals/formats.md` describes it."""

import os
import struct
from collections.abc import Sequence
from dataclasses import dataclass

from kvledger.tiers.disk.layout import SUBFOLDERS

PAGE = 4096
OWN_BYTES = (SUBFOLDERS + 8) * PAGE
"""What the empty subfolders and the tier's own files take."""
NAME_BYTES = 256
"""What a file takes in its subfolder."""
_NUMBERS = struct.Struct(f"<{5 + 2 * SUBFOLDERS}q")

Files = Sequence[tuple[int, int]]
"""The subfolder and the size of each file."""


def cost(size: int) -> int:
    """The room that a file of this size takes."""
    return size + -size % PAGE + NAME_BYTES


@dataclass(slots=True)
class Usage:
    """The numbers in the file. New ones go at the end, so a shorter file reads as if they were 0."""

    given_limit: int
    """The last `disk_size` that somebody has set; 0 if nobody has."""
    next_look: int
    sizes: list[int]
    files: list[int]
    written: int
    """The bytes of all writes so far."""
    oldest_ms: int
    """The last use of the oldest file that is not superseded, as of the last eviction; 0 before the first eviction.

    With `fair_disk`, it is the latest use of any such file that was evicted.
    """
    evicted_after_ms: int
    """How long ago `oldest_ms` was at the last eviction, without superseded states; 0 before the first such eviction."""

    @classmethod
    def read(cls, file: int) -> "Usage":
        numbers = _NUMBERS.unpack(os.pread(file, _NUMBERS.size, 0).ljust(_NUMBERS.size, b"\0"))
        if min(numbers) < 0 or numbers[1] >= SUBFOLDERS or max(numbers) > 1 << 62:  # the file is damaged
            numbers = (0,) * len(numbers)
        given_limit, next_look, *counters = numbers[:-3]
        return cls(given_limit, next_look, counters[:SUBFOLDERS], counters[SUBFOLDERS:], *numbers[-3:])

    def write(self, file: int) -> None:
        last = self.written, self.oldest_ms, self.evicted_after_ms
        os.pwrite(file, _NUMBERS.pack(self.given_limit, self.next_look, *self.sizes, *self.files, *last), 0)

    def count(self, files: Files, sign: int) -> None:
        for subfolder, size in files:
            self.sizes[subfolder] = max(0, self.sizes[subfolder] + sign * cost(size))
            self.files[subfolder] = max(0, self.files[subfolder] + sign)

    @property
    def used(self) -> int:
        return sum(self.sizes) + OWN_BYTES

    def take_look(self, least_files: int) -> list[int]:
        """The subfolders of the next look. The next writer looks at other subfolders."""
        subfolders: list[int] = []
        files = 0
        while files < least_files and len(subfolders) < SUBFOLDERS:
            subfolders.append(self.next_look)
            files += self.files[self.next_look]
            self.next_look = (self.next_look + 1) % SUBFOLDERS
        return subfolders

"""The interface of a tier: a place below the store's memory that holds objects, such as the disk tier or an old store.

A tier deals only in keys and host memory. It knows no job, checksum, thread or metric; `watched_tier.py` and the ranks
add those. Model: `DiskTier`.
"""

# ruff: noqa: ARG002, B027 - the defaults do nothing
import abc
import ctypes
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple, Self

Answer = int | OSError
"""The size of an object, or why it was not read. FileNotFoundError means that the tier lacks the object."""
Selects = Callable[[str], object]
"""Whether a key is among those that the caller means."""


class Stored(NamedTuple):
    """An object to write: the first `size` bytes of `row`, which is valid only during the call. An object may be empty."""

    key: str
    row: memoryview
    size: int


class Entry(NamedTuple):
    """One object in the listing of a tier, with its size in bytes and the time of its last use."""

    key: str
    size: int
    used_at: float = 0.0


class Figures(NamedTuple):
    """How full a tier is and how much was written to it, for metrics and commands."""

    used_bytes: int
    limit_bytes: int
    written_bytes: int
    evicted_after_s: float
    """How long the last evicted file was unused; 0 before the first eviction."""


class Rows(NamedTuple):
    """Host memory that a read fills, with one row for each object of up to `size` bytes.

    The rows are `pitch` bytes apart, and a read may write a whole row.
    """

    memory: memoryview
    pitch: int
    size: int

    @classmethod
    def new(cls, count: int, size: int) -> Self:
        return cls(memoryview(bytearray(count * size)), size, size)

    def address(self, number: int) -> int:
        return ctypes.addressof(ctypes.c_char.from_buffer(self.memory)) + number * self.pitch

    def row(self, number: int) -> memoryview:
        return self.memory[number * self.pitch : (number + 1) * self.pitch]


class Tier(abc.ABC):
    """The base class of all tiers. A subclass must be able to find, read and remove objects by key; the rest is optional.

    A tier must be thread-safe. Each method may hang, and may raise OSError. After a ConnectionError, the tier is
    unavailable until `open` succeeds.
    """

    name: str
    """Unique among the tiers. The kinds of the tier's faults begin with it."""
    setting: str
    place: str
    """The setting that names the tier, and its value. Messages show both."""
    is_disk = True
    """False for another store's memory. Its hits count as hits from memory, and one silent call makes it unavailable."""
    is_writable = True
    """A tier that is not writable needs no `write_new`."""

    @abc.abstractmethod
    def has_each(self, keys: Sequence[str]) -> list[bool]: ...

    @abc.abstractmethod
    def read_each(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        """Copy as much of each object as fits into its row, and answer its whole size. No byte may move after this call."""

    @abc.abstractmethod
    def remove(self, key: str) -> object:
        """Remove a wrong object. An absent object is no error."""

    def open(self) -> list[str]:
        """Prepare the tier for use, and return warnings for the operator.

        After a StoreError, the tier is never used again. After any other error, its other methods are still called.
        """
        return []

    def close(self, timeout_s: float) -> None:
        """End all use."""

    def is_far(self) -> bool:
        """Whether asking for a key costs a round trip, as on a network file system."""
        return False

    def write_new(self, objects: Sequence[Stored], *, durable: bool = False) -> Sequence[Stored]:
        """Write the objects that the tier lacks, and return those.

        Each object appears whole or not at all. If `durable`, that also holds after a power cut.
        """
        raise NotImplementedError

    def entries(self) -> Iterable[Entry]:
        raise NotImplementedError

    def keys(self, selects: Selects) -> set[str]:
        return {entry.key for entry in self.entries() if selects(entry.key)}

    def touch_each(self, keys: Sequence[str], times_ns: Iterable[int]) -> list[bool]:
        """Like `has_each`, and notes a use at each time. The times may be endless."""
        return self.has_each(keys)

    def demote(self, keys: Sequence[str]) -> int:
        """Let these objects age faster (`ageing.py`). Returns the number of objects for which that is new."""
        return 0

    def figures(self) -> Figures | None:
        return None

    def tidy(self) -> None:
        """Do periodic housekeeping. The ranks call this after each round of their background work on the tier."""

    def clear(self, selects: Selects) -> int:
        """Remove the selected objects, and return their number. `selects` sees each key once."""
        keys = self.keys(selects)
        for key in keys:
            self.remove(key)
        return len(keys)

    def last_sweep(self) -> int:
        """The Unix time of the last `note_sweep` of any process, or 0. It spares a fleet from scanning in vain."""
        return 0

    def note_sweep(self, now: int) -> None:
        """This process begins to remove the expired objects."""

    def clearing(self) -> AbstractContextManager[bool]:
        """A context for `clear`. It yields True if it keeps all processes out of `copying`.

        Otherwise a copy may bring a removed object back, and `kvledger clear` says so.
        """
        return nullcontext(False)

    def copying(self) -> AbstractContextManager[bool]:
        """A context for a copy between the store's memory and this tier. It yields False if the copy must not begin now."""
        return nullcontext(True)

    def last_clear(self) -> bytes:
        """A value that changes with each `clearing`."""
        return b""

"""The places where engines leave the seed of their logs' key: the store's memory, the tiers, and a file of the user.

The scheduler's client only talks to the master, and cannot move bytes. So a store holds a seed in the names of empty objects:
each start of the seed has a note, and a reader follows these notes digit by digit.
"""

import abc
import hashlib
import secrets
import time
from itertools import compress, repeat
from pathlib import Path

from kvledger.keys import log_seed_key
from kvledger.local_store.daemon_socket import make_private
from kvledger.local_store.known_disk_tiers import notes_directory
from kvledger.local_store.own_files import own_file, write_whole
from kvledger.mooncake.client import HEALTHY, StoreClient
from kvledger.mooncake.codes import Code
from kvledger.runtime.times import LEASE_S
from kvledger.settings.config import Settings
from kvledger.tiers.interface import Stored
from kvledger.watched_tier import WatchedTier

SEED_DIGITS = 52
CHECK_DIGITS = 8
MOST_QUESTIONS = 8 * SEED_DIGITS
"""Eviction leaves parts of seeds, which lead nowhere. A wrong store may even claim to have every note."""
FILE_NAME = "record-seed"
_HEX = "0123456789abcdef"


def new_seed() -> str:
    """The time comes first, so an older seed is a smaller text. The 128 random bits and a checksum follow."""
    return _with_checksum(f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(16)}")


def _with_checksum(digits: str) -> str:
    return digits + hashlib.sha256(digits.encode()).hexdigest()[:CHECK_DIGITS]


def _is_seed(text: str) -> bool:
    return len(text) == SEED_DIGITS and text == _with_checksum(text[:-CHECK_DIGITS])


class Place(abc.ABC):
    """Each method may hang or raise."""

    name: str
    check_every_s = 15.0

    def is_usable(self) -> bool:
        return True

    @abc.abstractmethod
    def oldest(self, own: str) -> str:
        """The oldest of `own` and the seeds in this place."""

    @abc.abstractmethod
    def keep(self, seed: str) -> None:
        """Write the seed, or renew it."""


class _InNotes(Place):
    @abc.abstractmethod
    def _has(self, keys: list[str]) -> list[bool]: ...

    def _present(self, starts: list[str]) -> list[str]:
        return list(compress(starts, self._has([log_seed_key(start) for start in starts])))

    def oldest(self, own: str) -> str:
        # An older seed leaves `own` at some position, with a smaller digit. Usually this one question finds nothing.
        starts = self._present([own[:at] + digit for at in range(SEED_DIGITS) for digit in _HEX if digit < own[at]])
        for _ in range(MOST_QUESTIONS):
            if not starts:
                break
            start = starts.pop(0)
            if _is_seed(start):
                return start
            if len(start) < SEED_DIGITS:
                starts = self._present([start + digit for digit in _HEX]) + starts
        return own


def _notes_of(seed: str) -> list[str]:
    """The longest start comes first, so that readers do not follow a seed that is half written."""
    return [log_seed_key(seed[:length]) for length in range(SEED_DIGITS, 0, -1)]


class InMemory(_InNotes):
    name = "the store's memory"
    check_every_s = LEASE_S / 2  # the master evicts no object that has a lease

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    def is_usable(self) -> bool:
        """A call would restart a local store that the operator has stopped."""
        return self._client.health() == HEALTHY

    def _has(self, keys: list[str]) -> list[bool]:
        return [answer == 1 for answer in self._client.exists(keys)]

    def keep(self, seed: str) -> None:
        keys = _notes_of(seed)
        missing = [key for key, answer in zip(keys, self._client.exists(keys), strict=True) if answer == 0]
        for key in missing:
            code = self._client.put_empty(key)
            if code not in (0, Code.OBJECT_ALREADY_EXISTS):
                raise OSError(code, f"it answers put_empty with code {code}")
        if missing:
            self._client.exists(missing)  # a new object has no lease


class InTier(_InNotes):
    def __init__(self, watched: WatchedTier) -> None:
        self.name = watched.place
        self._watched = watched
        self._tier = watched.tier

    def is_usable(self) -> bool:
        return not self._watched.health.is_lost

    def _has(self, keys: list[str]) -> list[bool]:
        return self._tier.has_each(keys)

    def keep(self, seed: str) -> None:
        if not self._tier.is_writable:
            return
        keys = _notes_of(seed)
        found = self._tier.touch_each(keys, repeat(time.time_ns()))
        if missing := [key for key, is_there in zip(keys, found, strict=True) if not is_there]:
            self._tier.write_new([Stored(key, memoryview(b""), 0) for key in missing])


class InFile(Place):
    """Outlives the store and a reboot."""

    def __init__(self, settings: Settings, record_dir: Path) -> None:
        self.name = f"the file {FILE_NAME} in {settings.embedded_dir or notes_directory(settings)} (embedded_dir)"
        self._settings = settings
        self._record_dir = record_dir

    def _path(self) -> Path:
        directory = notes_directory(self._settings)
        if directory.resolve().is_relative_to(self._record_dir.resolve()):
            raise OSError(0, "it would lie within record_dir")
        make_private(directory)
        return own_file(
            directory, FILE_NAME, lambda content: _is_seed(content[:SEED_DIGITS].decode("ascii", "replace"))
        )

    def _read(self) -> str:
        try:
            with self._path().open(encoding="ascii", errors="replace") as file:
                return file.read(SEED_DIGITS)
        except FileNotFoundError:
            return ""

    def oldest(self, own: str) -> str:
        return min(filter(_is_seed, (own, self._read())))

    def keep(self, seed: str) -> None:
        if self._read() != seed:
            write_whole(self._path(), seed.encode(), lasting=True)

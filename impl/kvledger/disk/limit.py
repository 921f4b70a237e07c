"""Keeps the folder within one limit for all its writers, without an index and without a scan at the start.

The file `usage` has the limit, and for each subfolder two counters: bytes and files. A writer counts its files there first.
If the folder is full, the writer looks at the next few subfolders and deletes their least recently used files. Keys are spread
evenly, so these files are also among the oldest of the whole folder. Each look corrects the counters of its subfolders. So
counters that are wrong after a kill, or after somebody has deleted files, become right again.

The lock of `usage` covers only the counters. Other writers go on while one writer looks and deletes.
"""

import contextlib
import errno
import math
import os
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from kvledger.disk import layout
from kvledger.disk.access import Access
from kvledger.disk.distance import Distance
from kvledger.disk.layout import SUBFOLDERS
from kvledger.disk.locks import locked
from kvledger.disk.space import Space

PAGE = 4096
OWN_BYTES = (SUBFOLDERS + 8) * PAGE
"""What the empty subfolders and the folder's own files take."""
NAME_BYTES = 256
"""What a file takes in its subfolder."""
SAMPLE_FILES = 1024
"""One look covers subfolders until they have so many files. A smaller folder is seen whole, so its order is exact."""
TRIMMED_SHARE, MOST_TRIMMED_SHARE = 0.04, 0.4
"""Of the files of one look. A larger share needs fewer calls for each file, but leaves more of the limit unused."""
LOOKING_SHARE = 1 / 3
"""Of a writer's time. In a distant folder, the trimmed share grows while looks take more."""
MOST_LOOKS = SUBFOLDERS // 8
"""For one write. A folder that is far above its limit comes down a little with each write, so no writer waits for long."""
QUOTA_SHARE, QUOTA_S = 0.9, 600.0
"""After the file system has refused a write, the limit is this share of the usage, for so long."""
SUPERSEDED_NS = 946_684_800 * 10**9
"""The last use of a superseded state's file is 1 January 2000. So earlier releases delete such a file first, too."""
LOCK_WAIT_S = 10.0
_RECORD = struct.Struct(f"<{3 + 2 * SUBFOLDERS}q")

Files = Sequence[tuple[int, int]]
"""The subfolder and the size of each file."""


def cost(size: int) -> int:
    """The room that a file of this size takes."""
    return size + -size % PAGE + NAME_BYTES


class _Seen(NamedTuple):
    used_ns: int
    path: str
    subfolder: int
    size: int


@dataclass(slots=True)
class _Usage:
    given_limit: int
    """The last `disk_size` that somebody has set; 0 if nobody has."""
    next_look: int
    sizes: list[int]
    files: list[int]
    written: int
    """The bytes of all writes so far. Release 0.4.0 neither reads nor changes this number."""

    @classmethod
    def read(cls, file: int) -> "_Usage":
        numbers = _RECORD.unpack(os.pread(file, _RECORD.size, 0).ljust(_RECORD.size, b"\0"))
        if min(numbers) < 0 or numbers[1] >= SUBFOLDERS or max(numbers) > 1 << 62:  # the file is damaged
            numbers = (0,) * len(numbers)
        given_limit, next_look, *counters, written = numbers
        return cls(given_limit, next_look, counters[:SUBFOLDERS], counters[SUBFOLDERS:], written)

    def write(self, file: int) -> None:
        os.pwrite(file, _RECORD.pack(self.given_limit, self.next_look, *self.sizes, *self.files, self.written), 0)

    def count(self, files: Files, sign: int) -> None:
        for subfolder, size in files:
            self.sizes[subfolder] = max(0, self.sizes[subfolder] + sign * cost(size))
            self.files[subfolder] = max(0, self.files[subfolder] + sign)

    @property
    def used(self) -> int:
        return sum(self.sizes) + OWN_BYTES

    def take_look(self) -> list[int]:
        """The subfolders of the next look. The next writer looks at other subfolders."""
        subfolders: list[int] = []
        files = 0
        while files < SAMPLE_FILES and len(subfolders) < SUBFOLDERS:
            subfolders.append(self.next_look)
            files += self.files[self.next_look]
            self.next_look = (self.next_look + 1) % SUBFOLDERS
        return subfolders


class Figures(NamedTuple):
    used_bytes: int
    limit_bytes: int
    written_bytes: int


class Limit:
    """Thread-safe. `size` is this process's `disk_size`. Each method may raise OSError."""

    def __init__(self, top: str, access: Access, size: int | None, distance: Distance) -> None:
        self._top = top
        self._access = access
        self._size = size
        self._distance = distance
        self._share_if_far = TRIMMED_SHARE
        self._trimmed_at = -math.inf
        self._quota = 0
        self._quota_until = -math.inf

    @contextmanager
    def _usage(self) -> Iterator[_Usage]:
        with locked(f"{self._top}/usage", self._access, LOCK_WAIT_S) as file:
            usage = _Usage.read(file)
            usage.given_limit = usage.given_limit or self._size or 0
            try:
                yield usage
            finally:
                usage.write(file)

    def _limit(self, usage: _Usage, space: Space) -> int:
        limit = usage.given_limit or space.default_limit(usage.used)
        return min(limit, self._quota) if time.monotonic() < self._quota_until else limit

    def announce(self) -> None:
        """This process's `disk_size` holds for all writers from now on."""
        with self._usage() as usage:
            usage.given_limit = self._size or usage.given_limit

    def figures(self) -> Figures:
        space = Space.of(self._top)
        with self._usage() as usage:
            return Figures(usage.used, self._limit(usage, space), usage.written)

    def reserve(self, files: Files) -> int:
        """Make room for the first of these files, as many as a sixteenth of the limit holds. Returns their number."""
        space, seen = Space.of(self._top), 1
        if space.is_nearly_full(files[0][1]):  # other programs have filled it, so one look must be enough
            self._look(math.inf)
            if (space := Space.of(self._top)).is_nearly_full(files[0][1]):
                raise OSError(errno.ENOSPC, "the file system is full; free some of it, or lower disk_size")
        looks_left = MOST_LOOKS
        while True:
            with self._usage() as usage:
                limit = self._limit(usage, space)
                taken = _first_within(files, limit // 16)
                size = sum(cost(one) for _, one in taken)
                if OWN_BYTES + size > limit:
                    raise OSError(
                        errno.ENOSPC, f"a block has {size} bytes, which is more than the limit; raise disk_size"
                    )
                has_inodes = (
                    sum(usage.files) + SUBFOLDERS < space.free_inodes
                )  # half of the inodes that others have left
                if not (has_inodes or seen):
                    raise OSError(errno.ENOSPC, "the file system has too few free inodes; use another folder")
                if (has_inodes and usage.used + size <= limit) or not looks_left:
                    usage.count(taken, 1)
                    usage.written += size
                    return len(taken)
                excess = usage.used + size - limit if has_inodes else math.inf
            seen = self._look(excess)
            space, looks_left = Space.of(self._top), looks_left - 1

    def lower(self) -> bool:
        """The file system has refused a write, so the folder stays below its present size. False if it has no files."""
        with self._usage() as usage:
            if not any(usage.files):
                return False
            self._quota = OWN_BYTES + int(QUOTA_SHARE * sum(usage.sizes))
            self._quota_until = time.monotonic() + QUOTA_S
            return True

    def release(self, files: Files) -> None:
        """These files are gone, or were not written."""
        with self._usage() as usage:
            usage.count(files, -1)

    def correct(self, subfolders: Sequence[int] | None = None) -> None:
        """Correct the counters of these subfolders, or of the next few. This also finds files that nobody has counted."""
        self._look(0, subfolders)

    def _look(self, excess: float, subfolders: Sequence[int] | None = None) -> int:
        """Count files, and delete some unless `excess` bytes of the counters were an error. Returns how many were seen."""
        with self._usage() as before:
            subfolders = before.take_look() if subfolders is None else subfolders
        begun = time.monotonic()
        seen = self._see(subfolders)
        counted_wrongly = sum(before.sizes[one] for one in subfolders) - sum(cost(file.size) for file in seen)
        gone = self._trim(seen, begun) if excess > max(0, counted_wrongly) else set()
        with self._usage() as usage:
            for one in subfolders:  # keep only what other writers have added meanwhile
                usage.sizes[one] = max(0, usage.sizes[one] - before.sizes[one])
                usage.files[one] = max(0, usage.files[one] - before.files[one])
            usage.count([(file.subfolder, file.size) for file in seen if file not in gone], 1)
        return len(seen)

    def _see(self, subfolders: Sequence[int]) -> list[_Seen]:
        """A subfolder that this user may not read counts as empty. Otherwise it would stop all trimming."""

        def paths_in(subfolder: int) -> list[tuple[str, int]]:
            with contextlib.suppress(PermissionError):
                return [(file.path, subfolder) for file in layout.files_in(self._top, subfolder)]
            return []

        def see(file: tuple[str, int]) -> _Seen | None:
            with contextlib.suppress(FileNotFoundError, PermissionError):
                facts = os.lstat(file[0])
                return _Seen(facts.st_mtime_ns, *file, facts.st_size)
            return None

        files = [file for some in self._distance.each(paths_in, subfolders) for file in some]
        return [file for file in self._distance.each(see, files) if file is not None]

    def _trim(self, seen: list[_Seen], begun: float) -> set[_Seen]:
        """Ends a look that has `begun` at this time. Returns the files that are gone."""

        def delete(file: _Seen) -> bool:
            try:
                os.unlink(file.path)
            except FileNotFoundError:
                pass
            except PermissionError:
                return False
            return True

        share = self._share_if_far if self._distance.is_far() else TRIMMED_SHARE
        oldest = sorted(seen)[: max(1, int(share * len(seen)))]
        chosen = [file for file in oldest if file.used_ns == SUPERSEDED_NS] or oldest
        gone = {file for file, is_gone in zip(chosen, self._distance.each(delete, chosen), strict=True) if is_gone}
        now = time.monotonic()
        wanted = share * (now - begun) / (now - self._trimmed_at) / LOOKING_SHARE
        self._share_if_far = min(max(TRIMMED_SHARE, wanted), MOST_TRIMMED_SHARE)
        self._trimmed_at = now
        return gone


def _first_within(files: Files, most_bytes: int) -> Files:
    """At least one file."""
    total = 0
    for count, (_, size) in enumerate(files):
        total += cost(size)
        if count and total > most_bytes:
            return files[:count]
    return files

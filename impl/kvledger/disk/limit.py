"""Keeps the folder within one limit for all its writers, without an index and without a scan at the start.

The file `usage` has the limit, and for each subfolder two counters: bytes and files. A writer counts its file there first.
If the folder is full, the writer looks at the next few subfolders and deletes their least recently used files. Keys are spread
evenly, so these files are also among the oldest of the whole folder. Each look corrects the counters of its subfolders. So
counters that are wrong after a kill, or after somebody has deleted files, become right again.
"""

import contextlib
import errno
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from kvledger.disk.layout import SUBFOLDERS, Access, objects_in
from kvledger.disk.locks import locked

PAGE = 4096
MOST_BY_DEFAULT = 256 << 30
LEFT_FREE = 256 << 20
"""Of the file system, or a twentieth of a small one."""
OWN_BYTES = (SUBFOLDERS + 8) * PAGE
"""What the empty subfolders and the folder's own files take."""
NAME_BYTES = 256
"""What a file takes in its subfolder."""
SAMPLE_FILES = 1024
"""One look covers subfolders until it has seen so many files. A smaller folder is seen whole, so its order is exact."""
TRIMMED_SHARE = 0.04
"""Of the files of one look. A larger share needs fewer looks, but leaves more of the limit unused."""
SUPERSEDED_NS = 946_684_800 * 10**9
"""The last use of a superseded state's file is 1 January 2000. So earlier releases delete such a file first, too."""
LOCK_WAIT_S = 10.0
_RECORD = struct.Struct(f"<{2 + 2 * SUBFOLDERS}q")


def cost(size: int) -> int:
    """The room that a file of this size takes."""
    return size + -size % PAGE + NAME_BYTES


def default_limit(room: int) -> int:
    """The limit of a folder without `disk_size`."""
    return min(MOST_BY_DEFAULT, room // 2)


@dataclass(slots=True)
class _Usage:
    given_limit: int
    """The last `disk_size` that somebody has set; 0 if nobody has."""
    next_look: int
    sizes: list[int]
    files: list[int]

    @classmethod
    def read(cls, file: int) -> "_Usage":
        numbers = _RECORD.unpack(os.pread(file, _RECORD.size, 0).ljust(_RECORD.size, b"\0"))
        if min(numbers) < 0 or numbers[1] >= SUBFOLDERS:  # the file is damaged
            numbers = (0,) * len(numbers)
        return cls(numbers[0], numbers[1], list(numbers[2 : 2 + SUBFOLDERS]), list(numbers[2 + SUBFOLDERS :]))

    def write(self, file: int) -> None:
        os.pwrite(file, _RECORD.pack(self.given_limit, self.next_look, *self.sizes, *self.files), 0)

    def count(self, subfolder: int, size: int, sign: int) -> None:
        self.sizes[subfolder] = max(0, self.sizes[subfolder] + sign * cost(size))
        self.files[subfolder] = max(0, self.files[subfolder] + sign)

    @property
    def used(self) -> int:
        return sum(self.sizes) + OWN_BYTES

    def limit(self, space: os.statvfs_result) -> int:
        """The folder's own files count as room. Otherwise the default would shrink while the folder fills."""
        return self.given_limit or default_limit(space.f_bavail * space.f_frsize + self.used)

    def has_room(self, size: int, space: os.statvfs_result) -> bool:
        """The folder takes at most half of the inodes that others have left. Some file systems count no inodes."""
        has_inodes = not space.f_files or sum(self.files) + SUBFOLDERS < space.f_favail
        return has_inodes and self.used + cost(size) <= self.limit(space)


def _is_nearly_full(size: int, space: os.statvfs_result) -> bool:
    left_free = min(LEFT_FREE, space.f_blocks * space.f_frsize // 20)
    return space.f_blocks > 0 and space.f_bavail * space.f_frsize < left_free + size


class Limit:
    """Thread-safe. `size` is this process's `disk_size`. Each method may raise OSError."""

    def __init__(self, top: str, access: Access, size: int | None) -> None:
        self._top = top
        self._access = access
        self._size = size

    @contextmanager
    def _usage(self) -> Iterator[_Usage]:
        with locked(f"{self._top}/usage", self._access, LOCK_WAIT_S) as file:
            usage = _Usage.read(file)
            usage.given_limit = usage.given_limit or self._size or 0
            try:
                yield usage
            finally:
                usage.write(file)

    def announce(self) -> None:
        """This process's `disk_size` holds for all writers from now on."""
        with self._usage() as usage:
            usage.given_limit = self._size or usage.given_limit

    def figures(self) -> tuple[int, int]:
        """The bytes that are used, and the limit."""
        with self._usage() as usage:
            return usage.used, usage.limit(os.statvfs(self._top))

    def reserve(self, subfolder: int, size: int) -> None:
        """Make room for a new file, and count the file."""
        with self._usage() as usage:
            space = os.statvfs(self._top)
            if OWN_BYTES + cost(size) > usage.limit(space):
                raise OSError(errno.ENOSPC, f"a block has {size} bytes, which is more than the limit; raise disk_size")
            if _is_nearly_full(size, space):  # other programs have filled it, so one look must be enough
                self._trim(usage, self._look(usage))
                if _is_nearly_full(size, space := os.statvfs(self._top)):
                    raise OSError(errno.ENOSPC, "the file system is full; free some of it, or lower disk_size")
            # A folder that is far above its limit comes down a little with each write, so that no writer waits for long.
            for _ in range(SUBFOLDERS // 8):
                if usage.has_room(size, space):
                    break
                seen = self._look(usage)
                if not usage.has_room(size, space):
                    if not seen:
                        raise OSError(errno.ENOSPC, "the file system has too few free inodes; use another folder")
                    self._trim(usage, seen)
                    space = os.statvfs(self._top)
            usage.count(subfolder, size, 1)

    def release(self, subfolder: int, size: int) -> None:
        """A file is gone, or was not written."""
        with self._usage() as usage:
            usage.count(subfolder, size, -1)

    def correct(self) -> None:
        """Correct the counters of the next few subfolders. This also finds files that nobody has counted."""
        with self._usage() as usage:
            self._look(usage)

    def recount(self, subfolder: int) -> None:
        with self._usage() as usage:
            self._count(usage, subfolder)

    def _look(self, usage: _Usage) -> list[tuple[int, str, int, int]]:
        seen: list[tuple[int, str, int, int]] = []
        for _ in range(SUBFOLDERS):
            seen += self._count(usage, usage.next_look)
            usage.next_look = (usage.next_look + 1) % SUBFOLDERS
            if len(seen) >= SAMPLE_FILES:
                break
        return seen

    def _count(self, usage: _Usage, subfolder: int) -> list[tuple[int, str, int, int]]:
        """Set the subfolder's counters. Returns last use, path, subfolder and size of each file."""
        seen = [
            (facts.st_mtime_ns, file.path, subfolder, facts.st_size) for file, facts in objects_in(self._top, subfolder)
        ]
        usage.sizes[subfolder] = sum(cost(size) for *_, size in seen)
        usage.files[subfolder] = len(seen)
        return seen

    def _trim(self, usage: _Usage, seen: list[tuple[int, str, int, int]]) -> None:
        oldest = sorted(seen)[: max(1, int(TRIMMED_SHARE * len(seen)))]
        superseded = [file for file in oldest if file[0] == SUPERSEDED_NS]
        for _, path, subfolder, size in superseded or oldest:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
            usage.count(subfolder, size, -1)

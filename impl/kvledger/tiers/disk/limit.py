"""Keeps the disk tier within one limit for all its writers, without an index and without a scan at the start.

A writer counts its files in `usage.py` first. If the tier is full, the writer deletes some of its candidates (`candidates.py`).
It gets them from *looks* at the next few subfolders. Each look corrects the counters of its subfolders. So counters that are wrong
after a kill, or after somebody has deleted files, become right again.

The lock of `usage` covers only the counters. Other writers go on while one writer looks and deletes.
"""

import contextlib
import errno
import math
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import NamedTuple

from kvledger.ageing import in_the_past
from kvledger.runtime.access import Access
from kvledger.runtime.clock import real_time
from kvledger.tiers.disk import layout
from kvledger.tiers.disk.candidates import Candidate, Candidates
from kvledger.tiers.disk.distance import Call, Distance
from kvledger.tiers.disk.fair import FairCandidates
from kvledger.tiers.disk.layout import SUBFOLDERS
from kvledger.tiers.disk.locks import locked
from kvledger.tiers.disk.space import Space
from kvledger.tiers.disk.usage import OWN_BYTES, Files, Usage, cost
from kvledger.tiers.interface import Figures

SAMPLE_FILES = 1024
"""One look covers subfolders until they have so many files. A smaller tier is seen whole, so its order is exact."""
SPARE_FILES, SPARE_SHARE = 256, 1 / 128
"""An eviction also makes room for so many further files, but for at most this share of all files. That saves round trips."""
FULL_FROM = 15 / 16
"""Below this share of the limit, a superseded state stays at any age."""
MOST_ROUNDS = SUBFOLDERS // 8
"""For one write. A tier that is far above its limit comes down a little with each write, so no writer waits for long."""
QUOTA_SHARE, QUOTA_S = 0.9, 600.0
"""After the file system has refused a write, the limit is this share of the usage, for so long."""
WRITERS = 8
"""A file system does not show the writes in flight. Those of so many writers fit into the room that stays free."""
LOCK_WAIT_S = 10.0


class _Look(NamedTuple):
    files: list[Candidate]
    is_whole_tier: bool
    bytes_gone: int
    """The counters were too high by so much, or other writers have made this room meanwhile."""


class Limit:
    """Makes room for new files by evicting old ones, so that the disk tier stays within its limit.

    `size` holds if the tier has no limit yet. This class is thread-safe, and each method may raise OSError.
    """

    def __init__(self, top: str, access: Access, size: int | None, distance: Distance, *, is_fair: bool) -> None:
        self._top = top
        self._access = access
        self._size = size
        self._distance = distance
        self.candidates = FairCandidates() if is_fair else Candidates()
        self._quota = 0
        self._quota_until = -math.inf

    @contextmanager
    def _usage(self, *, only_reads: bool = False) -> Iterator[Usage]:
        with locked(f"{self._top}/usage", self._access, LOCK_WAIT_S, shared=only_reads) as file:
            usage = Usage.read(file)
            usage.given_limit = usage.given_limit or self._size or 0
            self.candidates.note_writes(time.time_ns(), usage.written, sum(usage.sizes))
            try:
                yield usage
            finally:
                if not only_reads:
                    usage.write(file)

    def _limit(self, usage: Usage, space: Space) -> int:
        limit = usage.given_limit or space.default_limit(usage.used)
        return min(limit, self._quota) if real_time() < self._quota_until else limit

    def announce(self, size: int | None) -> None:
        """This process's `disk_size` holds for all writers from now on."""
        with self._usage() as usage:
            usage.given_limit = size or usage.given_limit

    def figures(self) -> Figures:
        space = Space.of(self._top)
        with self._usage(only_reads=True) as usage:
            return Figures(usage.used, self._limit(usage, space), usage.written, usage.evicted_after_ms / 1000)

    def reserve(self, files: Files) -> int:
        """Make room for the first few of these files, within the limit, the free space and the inodes. Returns their number."""
        space = Space.of(self._top)
        room_at_start = space.room
        freed = 0
        rounds = 0
        gone: list[Candidate] = []
        while True:
            room = max(space.room, room_at_start + freed)  # some file systems show a deletion only later
            with self._usage() as usage:
                self._note_eviction(usage, gone)
                limit = self._limit(usage, space)
                taken = _first_within(files, min(limit // 16, space.left_free_bytes // WRITERS or limit))
                size = sum(cost(one) for _, one in taken)
                count = sum(usage.files)
                has_inodes = count + SUBFOLDERS < space.free_inodes  # half of the inodes that others have left
                is_empty = rounds > 0 and not count
                is_stuck = rounds == MOST_ROUNDS and freed < size
                if size > room and (is_empty or is_stuck):
                    raise OSError(errno.ENOSPC, "the file system is full; free some of it")
                if size <= room and OWN_BYTES + size > limit:
                    raise OSError(
                        errno.ENOSPC, f"a block has {size} bytes, which is more than the limit; raise disk_size"
                    )
                if is_empty and not has_inodes:
                    raise OSError(errno.ENOSPC, "the file system has too few free inodes; use another directory")
                excess = max(usage.used + size - limit, size - room, 0 if has_inodes else size)
                if excess <= 0 or rounds == MOST_ROUNDS:
                    usage.count(taken, 1)
                    usage.written += size
                    self.candidates.note_writes(time.time_ns(), usage.written, sum(usage.sizes))
                    return len(taken)
            spare_files = min(SPARE_FILES, int(SPARE_SHARE * count))
            gone = self._evict(excess + spare_files * sum(usage.sizes) / max(1, count))
            freed += sum(cost(file.size) for file in gone)
            space = Space.of(self._top)
            rounds += 1

    def evict_superseded(self) -> None:
        """A full tier loses the superseded candidates whose turn has come. Other writers' samples would find them late."""
        space = Space.of(self._top)
        with self._usage() as usage:
            excess = usage.used - FULL_FROM * min(self._limit(usage, space), usage.used + space.room)
        oldest_ns = usage.oldest_ms * 10**6
        if excess <= 0 or not 0 < oldest_ns <= time.time_ns():
            return
        if not self.candidates.knows_age(oldest_ns):
            self._sample()
        elif isinstance(self.candidates, FairCandidates) and self.candidates.is_outdated():
            self.candidates.weigh(self._look().files)  # a scheduler writes no files, so it takes no other samples
        if due := self.candidates.take_superseded(excess, oldest_ns):
            self.release(_places(self._delete(due)))

    def lower(self) -> bool:
        """The file system has refused a write, so the tier stays below its present size. False if it has no files."""
        with self._usage() as usage:
            if not any(usage.files):
                return False
            self._quota = OWN_BYTES + int(QUOTA_SHARE * sum(usage.sizes))
            self._quota_until = real_time() + QUOTA_S
            return True

    def release(self, files: Files) -> None:
        """These files are gone, or were not written."""
        with self._usage() as usage:
            usage.count(files, -1)

    def correct(self, subfolders: Sequence[int] | None = None) -> None:
        """Correct the counters of these subfolders, or of the next few. This also finds files that nobody has counted."""
        self._look(subfolders)

    def _evict(self, wanted_bytes: float) -> list[Candidate]:
        """Delete candidates, after a look if none is due. Returns the deleted files, which the counters still have."""
        while chosen := self.candidates.take(wanted_bytes, has_new_sample=False):
            if gone := self._delete(chosen):  # otherwise other writers have deleted or used them
                return gone
        look = self._sample()
        return self._delete(self.candidates.take(wanted_bytes - look.bytes_gone, has_new_sample=True))

    def _sample(self) -> _Look:
        look = self._look()
        self.candidates.add_sample(look.files, is_whole_tier=look.is_whole_tier)
        return look

    def _delete(self, files: Sequence[Candidate]) -> list[Candidate]:
        def delete_unless_used(file: Candidate) -> bool:
            with contextlib.suppress(FileNotFoundError, PermissionError):
                if file.is_unchanged():
                    os.unlink(file.path)
                    return True
            return False

        deleted = self._distance.each(delete_unless_used, files, kind=Call.DELETE)
        return [file for file, is_gone in zip(files, deleted, strict=True) if is_gone]

    def _note_eviction(self, usage: Usage, gone: Sequence[Candidate]) -> None:
        if not gone:
            return
        usage.count(_places(gone), -1)
        last = gone[-1]
        oldest_ns = self.candidates.oldest_ns() if last.is_superseded else last.used_ns
        if isinstance(self.candidates, FairCandidates) and 0 < (before_ns := usage.oldest_ms * 10**6) <= time.time_ns():
            # Customers lose files of very different ages. Only the youngest of these files gives a steady figure.
            oldest_ns = before_ns if last.is_superseded else max(before_ns, oldest_ns)
        usage.oldest_ms = max(0, oldest_ns // 10**6)
        if not (last.is_superseded or last.ahead_ns):
            usage.evicted_after_ms = max(1, time.time_ns() // 10**6 - usage.oldest_ms)

    def _look(self, subfolders: Sequence[int] | None = None) -> _Look:
        with self._usage() as before:
            subfolders = before.take_look(SAMPLE_FILES) if subfolders is None else subfolders
        seen = self._see(subfolders)
        with self._usage() as usage:
            for one in subfolders:  # keep only what other writers have added meanwhile
                usage.sizes[one] = max(0, usage.sizes[one] - before.sizes[one])
                usage.files[one] = max(0, usage.files[one] - before.files[one])
            usage.count(_places(seen), 1)
        return _Look(seen, len(subfolders) == SUBFOLDERS, max(0, before.used - usage.used))

    def _see(self, subfolders: Sequence[int]) -> list[Candidate]:
        """A subfolder that this user may not read counts as empty. Otherwise it would stop all eviction."""

        def paths_in(subfolder: int) -> list[tuple[str, int]]:
            with contextlib.suppress(PermissionError):
                return [(file.path, subfolder) for file in layout.files_in(self._top, subfolder)]
            return []

        paths = [path for some in self._distance.each(paths_in, subfolders) for path in some]
        files = [file for file in self._distance.each(lambda path: Candidate.at(*path), paths) if file is not None]
        times_ns = in_the_past([file.used_ns for file in files], time.time_ns())
        return [file.dated(used_ns) for file, used_ns in zip(files, times_ns, strict=True)]


def _places(files: Sequence[Candidate]) -> Files:
    return [(file.subfolder, file.size) for file in files]


def _first_within(files: Files, most_bytes: int) -> Files:
    """At least one file."""
    fitting = sum(total <= most_bytes for total in accumulate(cost(size) for _, size in files))
    return files[: max(1, fitting)]

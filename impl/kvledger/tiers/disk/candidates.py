"""Chooses the files that a full disk tier deletes, in the order of `ageing.py`.

Keys are spread evenly, so a few subfolders are a sample of the whole tier. The older half of each sample stays here for later
writes, as in Redis. A candidate may go only if it is as old as the oldest tenth of the latest sample. So all subfolders lose files
of one age, and a prompt gets no holes.
"""

import heapq
import math
import os
import threading
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvledger.ageing import WriteHistory, goes_first
from kvledger.tiers.disk.usage import cost

SUPERSEDED_NS = 946_684_800 * 10**9
"""The access time of a superseded state's file: 1 January 2000. Each use replaces that time, also a use by an earlier release."""
KEPT_SHARE, DUE_SHARE = 0.5, 0.1
MOST_CANDIDATES = 1 << 16
"""They take about 25 MiB. Above this number, a sample adds only the files that are due."""


class Candidate(NamedTuple):
    used_ns: int
    path: str
    subfolder: int
    size: int
    is_superseded: bool
    ahead_ns: int = 0
    """The file's own time is so much later than `used_ns` (`in_the_past`)."""

    @classmethod
    def at(cls, path: str, subfolder: int) -> "Candidate | None":
        try:
            facts = os.lstat(path)
        except (FileNotFoundError, PermissionError):
            return None
        return cls(facts.st_mtime_ns, path, subfolder, facts.st_size, facts.st_atime_ns == SUPERSEDED_NS)

    def dated(self, used_ns: int) -> "Candidate":
        return self if used_ns == self.used_ns else self._replace(used_ns=used_ns, ahead_ns=self.used_ns - used_ns)

    def is_unchanged(self) -> bool:
        return self.at(self.path, self.subfolder) == self._replace(used_ns=self.used_ns + self.ahead_ns, ahead_ns=0)


class Queue:
    """Candidates, each once, with the oldest first. Not thread-safe."""

    def __init__(self) -> None:
        self.heap: list[Candidate] = []
        self._known: set[Candidate] = set()

    @property
    def is_full(self) -> bool:
        return len(self.heap) >= MOST_CANDIDATES

    def reaches(self, used_ns: float) -> bool:
        """Whether a file is unused since that time."""
        return bool(self.heap) and self.heap[0].used_ns <= used_ns

    def push(self, files: Iterable[Candidate]) -> None:
        for file in files:
            if file not in self._known:
                self._known.add(file)
                heapq.heappush(self.heap, file)

    def pop(self) -> Candidate:
        file = heapq.heappop(self.heap)
        self._known.remove(file)
        return file


class Candidates:
    """Thread-safe, and makes no call to the disk. A candidate may have been used or deleted since somebody saw it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._history = WriteHistory()
        self._unseen_writes = 0
        """The bytes that the tier had when the history began, until a sample has shown how old they are."""
        self._plain, self._superseded = Queue(), Queue()
        self._due_ns = -math.inf

    def note_writes(self, now_ns: int, written_bytes: int, used_bytes: int) -> None:
        with self._lock:
            self._history.add(now_ns, written_bytes)
            if self._history.begins_at == now_ns:
                self._unseen_writes = used_bytes

    def knows_age(self, used_ns: int) -> bool:
        """False for a time before the history, until the next sample."""
        with self._lock:
            return not self._unseen_writes or used_ns >= self._history.begins_at

    def add_sample(self, files: Sequence[Candidate], *, is_whole_tier: bool) -> None:
        plain = sorted(file for file in files if not file.is_superseded)
        with self._lock:
            if self._unseen_writes:
                self._history.reach_back([(file.used_ns, cost(file.size)) for file in files], self._unseen_writes)
                self._unseen_writes = 0
            self._add_plain(plain, is_whole_tier=is_whole_tier)
        self.add_superseded([file for file in files if file.is_superseded])

    def _add_plain(self, plain: list[Candidate], *, is_whole_tier: bool) -> None:
        kept = plain[: math.ceil(KEPT_SHARE * len(plain))]
        due = kept if is_whole_tier else plain[: math.ceil(DUE_SHARE * len(plain))]
        if due:
            self._due_ns = due[-1].used_ns
        self._plain.push(due if self._plain.is_full else kept)

    def add_superseded(self, files: Sequence[Candidate]) -> None:
        """A later sample finds the files that get no place here."""
        with self._lock:
            if not self._superseded.is_full:
                self._superseded.push(files)

    def oldest_ns(self) -> int:
        """The last use of the oldest file that is not superseded; 0 if it is unknown."""
        with self._lock:
            return self._plain.heap[0].used_ns if self._plain.heap else 0

    def take(self, wanted_bytes: float, *, has_new_sample: bool) -> list[Candidate]:
        """The next files to delete. They have fewer bytes if the choice needs another sample."""
        oldest_ns = self.oldest_ns()
        if not oldest_ns and not has_new_sample:
            return []
        taken = self.take_superseded(wanted_bytes, oldest_ns or math.inf)
        wanted_bytes -= sum(cost(file.size) for file in taken)
        with self._lock:
            while wanted_bytes > 0 and (file := self._next_plain()):
                taken.append(file)
                wanted_bytes -= cost(file.size)
        return taken

    def take_superseded(self, wanted_bytes: float, oldest_ns: float) -> list[Candidate]:
        """The superseded files that go before a file whose last use was at `oldest_ns`."""
        taken = []
        with self._lock:
            while wanted_bytes > 0 and (file := self._next_superseded(oldest_ns)):
                taken.append(file)
                wanted_bytes -= cost(file.size)
        return taken

    def _next_plain(self) -> Candidate | None:
        return self._plain.pop() if self._plain.reaches(self._due_ns) else None

    def _next_superseded(self, oldest_ns: float) -> Candidate | None:
        heap, age = self._superseded.heap, self._history.age
        return self._superseded.pop() if heap and goes_first(age(heap[0].used_ns), age(oldest_ns)) else None

"""Marks files as used. A conversation needs the same files in each turn, so a rank repeats a mark only when it has aged.

A mark ages with the bytes that all engines write into the folder, because only those bytes push a file towards deletion.
"""

import math
import time
from collections.abc import Sequence

from kvledger.disk.folder import Folder
from kvledger.protocol import Job
from kvledger.worker.transfer.objects import ObjectGroup, RankObjects

AGED_SHARE, AGED_SHARE_IF_FAR = 1 / 64, 1 / 16
"""Of the folder's limit. So much of the room may go to files that are older than their marks say."""
AGED_S = 600.0
"""Engines of 0.4.0 do not count their writes."""
FEW = 32
"""So few marks cost hardly more than the question for their age."""
MOST_REMEMBERED = 1 << 17


class Marks:
    """For one thread. Each method may raise OSError."""

    def __init__(self, folder: Folder, objects: RankObjects) -> None:
        self._folder = folder
        self._objects = objects
        self._fresh: set[int] = set()
        """Python's hashes of the keys, which take less memory. A collision costs one mark."""
        self._since_bytes = 0
        self._since = -math.inf

    def forget(self) -> None:
        """The next use marks all its files, and so finds those that are missing."""
        self._fresh.clear()

    def mark(self, job: Job, keys: Sequence[str], groups: Sequence[ObjectGroup]) -> set[int]:
        """Returns the positions without a file.

        A block is of no use without the blocks before it. So the first block gets the latest time, and is deleted last.
        """
        files = sorted(
            (position, key)
            for group in groups
            for position in group.positions
            for key in self._objects.stored_keys(job, keys, group, [position])
        )
        now_ns = time.time_ns()

        def touch(some: list[tuple[int, str]]) -> list[bool]:
            return self._folder.distance.each(lambda file: self._folder.touch(file[1], now_ns - file[0]), some)

        if len(files) > FEW:
            self._age()
            fresh = [file for file in files if hash(file[1]) in self._fresh]
            # The two ends show whether the folder was cleared or emptied.
            if len(fresh) > FEW and all(touch([fresh[0], fresh[-1]])):
                files = [file for file in files if hash(file[1]) not in self._fresh]
        found = touch(files)
        for (position, key), is_there in zip(files, found, strict=True):
            # Another engine may supersede a state at any time, and only a new mark undoes that.
            if is_there and self._objects.key_space.group_of(job.hashes[position]) not in self._objects.state_groups:
                self._fresh.add(hash(key))
            else:
                self._fresh.discard(hash(key))
        if len(self._fresh) > MOST_REMEMBERED:
            self.forget()
        return {position for (position, _), is_there in zip(files, found, strict=True) if not is_there}

    def _age(self) -> None:
        figures = self._folder.figures()
        share = AGED_SHARE_IF_FAR if self._folder.distance.is_far() else AGED_SHARE
        is_young = 0 <= figures.written_bytes - self._since_bytes <= share * figures.limit_bytes
        if not is_young or time.monotonic() > self._since + AGED_S:
            self.forget()
            self._since_bytes, self._since = figures.written_bytes, time.monotonic()

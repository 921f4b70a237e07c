"""Marks files as used. A conversation needs the same files in each turn, so a rank repeats a mark only when it has aged.

A mark ages with the bytes that all engines write into the folder, because only those bytes push a file towards deletion.
"""

import math
import time
from collections.abc import Sequence

from kvledger.clock import real_time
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
"""Or twice the blocks of vLLM's cache, if that is more."""


class Marks:
    """For one thread. Each method may raise OSError."""

    def __init__(self, folder: Folder, objects: RankObjects) -> None:
        self._folder = folder
        self._objects = objects
        self._fresh: dict[int, int] = {}
        """The time of each mark, by Python's hash of the block's name, which takes less memory. A collision costs one mark."""
        self._most_fresh = max(MOST_REMEMBERED, 2 * objects.largest.num_blocks)
        self._epoch = ""
        self._since_bytes = 0
        self._since = -math.inf

    def forget(self) -> None:
        """The next use marks all its files, and so finds those that are missing."""
        self._fresh.clear()

    def mark(self, job: Job, keys: Sequence[str], groups: Sequence[ObjectGroup]) -> set[int]:
        """Returns the positions without a file.

        A block is of no use without the blocks before it. So the first block gets the latest time, and is deleted last.
        """
        if job.epoch != self._epoch or len(self._fresh) > self._most_fresh:
            self.forget()
            self._epoch = job.epoch
        if sum(len(group.positions) for group in groups) > FEW:
            self._age()
        now_ns = time.time_ns()
        missing: set[int] = set()
        for group in groups:
            if self._may_skip(job, group):
                missing |= self._mark_aged(job, keys, now_ns, group)
            else:
                missing |= self._touch(job, keys, now_ns, group, group.positions)
        for position in missing:
            self._fresh.pop(hash(job.hashes[position]), None)
        return missing

    def _mark_aged(self, job: Job, keys: Sequence[str], at_ns: int, group: ObjectGroup) -> set[int]:
        """New blocks get the time of the fresh marks before them, so a prompt's end is never younger than its beginning."""
        due = group.positions
        fresh = [position for position in due if hash(job.hashes[position]) in self._fresh]
        # The two ends show whether the folder was cleared or emptied.
        if len(fresh) > FEW and self._folder.has(keys[fresh[0]]) and self._folder.has(keys[fresh[-1]]):
            due = sorted(set(due).difference(fresh))
            at_ns = self._fresh[hash(job.hashes[fresh[-1]])]
        self._fresh.update((hash(job.hashes[position]), at_ns) for position in due)
        return self._touch(job, keys, at_ns, group, due)

    def _may_skip(self, job: Job, group: ObjectGroup) -> bool:
        """Another engine may supersede a state at any time, and only a new mark undoes that."""
        space = self._objects.key_space
        if not group.positions or group.form != space.form:
            return False
        return space.group_of(job.hashes[group.positions[0]]) not in self._objects.state_groups

    def _touch(
        self, job: Job, keys: Sequence[str], now_ns: int, group: ObjectGroup, positions: Sequence[int]
    ) -> set[int]:
        """Returns the positions without a file."""
        files = [(key, p) for p in positions for key in self._objects.stored_keys(job, keys, group, [p])]
        found = self._folder.distance.each(lambda file: self._folder.touch(file[0], now_ns - file[1]), files)
        return {position for (_, position), is_there in zip(files, found, strict=True) if not is_there}

    def _age(self) -> None:
        figures = self._folder.figures()
        share = AGED_SHARE_IF_FAR if self._folder.distance.is_far() else AGED_SHARE
        is_young = 0 <= figures.written_bytes - self._since_bytes <= share * figures.limit_bytes
        if not is_young or real_time() > self._since + AGED_S:
            self.forget()
            self._since_bytes, self._since = figures.written_bytes, real_time()

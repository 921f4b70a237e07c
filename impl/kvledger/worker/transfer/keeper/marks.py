"""Marks objects as used. A conversation needs the same objects in each turn, so a rank repeats a mark only when it has aged.

A mark ages with the bytes that all engines write into the tier, because only those bytes push an object towards deletion.
"""

import math
import time
from collections.abc import Sequence

from kvledger.runtime.clock import real_time
from kvledger.tiers.interface import Figures, Tier
from kvledger.worker.transfer.objects import Named, ObjectGroup, RankObjects

AGED_SHARE, AGED_SHARE_IF_FAR = 1 / 64, 1 / 16
"""Of the tier's limit. So much of the room may go to objects that are older than their marks say."""
AGED_S = 600.0
"""A mark also ages with time, because a tier need not tell how many bytes were written."""
FEW = 32
"""So few marks cost hardly more than the question for their age."""
MOST_REMEMBERED = 1 << 17
"""Or twice the blocks of vLLM's cache, if that is more."""


class Marks:
    """For one thread. Each method may raise OSError."""

    def __init__(self, tier: Tier, objects: RankObjects) -> None:
        self._tier = tier
        self._objects = objects
        self._fresh: dict[int, int] = {}
        """The time of each mark, by Python's hash of the block's name, which takes less memory. A collision costs one mark."""
        self._most_fresh = max(MOST_REMEMBERED, 2 * objects.largest.num_blocks)
        self._epoch = ""
        self._since_bytes = 0
        self._since = -math.inf

    def forget(self) -> None:
        """The next use marks all its objects, and so finds those that are missing."""
        self._fresh.clear()

    def mark(self, blocks: Named, groups: Sequence[ObjectGroup]) -> set[int]:
        """Returns the positions without an object.

        A block is of no use without the blocks before it. So the first block gets the latest time, and is deleted last.
        """
        if blocks.epoch != self._epoch or len(self._fresh) > self._most_fresh:
            self.forget()
            self._epoch = blocks.epoch
        if sum(len(group.positions) for group in groups) > FEW:
            self._age()
        now_ns = time.time_ns()
        missing: set[int] = set()
        for group in groups:
            if self._may_skip(blocks, group):
                missing |= self._mark_aged(blocks, now_ns, group)
            else:
                missing |= self._touch(blocks, now_ns, group, group.positions)
        for position in missing:
            self._fresh.pop(hash(blocks.hashes[position]), None)
        return missing

    def _mark_aged(self, blocks: Named, at_ns: int, group: ObjectGroup) -> set[int]:
        """New blocks get the time of the fresh marks before them, so a prompt's end is never younger than its beginning."""
        due = group.positions
        # A mark from before a step back of the clock is not fresh.
        fresh = [position for position in due if self._fresh.get(hash(blocks.hashes[position]), math.inf) <= at_ns]
        # The two ends show whether the tier was cleared or emptied.
        if len(fresh) > FEW and all(self._tier.has_each([self._objects.object_key(blocks, fresh[i]) for i in (0, -1)])):
            due = sorted(set(due).difference(fresh))
            at_ns = self._fresh[hash(blocks.hashes[fresh[-1]])]
        self._fresh.update((hash(blocks.hashes[position]), at_ns) for position in due)
        return self._touch(blocks, at_ns, group, due)

    def _may_skip(self, blocks: Named, group: ObjectGroup) -> bool:
        """Another engine may supersede a state at any time, and only a new mark undoes that."""
        space = self._objects.key_space
        if not group.positions or group.form != space.form:
            return False
        return space.group_of(blocks.hashes[group.positions[0]]) not in self._objects.state_groups

    def _touch(self, blocks: Named, now_ns: int, group: ObjectGroup, positions: Sequence[int]) -> set[int]:
        """Returns the positions without an object."""
        keys = {position: self._objects.object_key(blocks, position) for position in positions}
        objects = [(key, p) for p in positions for key in self._objects.stored_keys(blocks, keys, group, [p])]
        found = self._tier.touch_each([key for key, _ in objects], [now_ns - position for _, position in objects])
        return {position for (_, position), is_there in zip(objects, found, strict=True) if not is_there}

    def _age(self) -> None:
        figures = self._tier.figures() or Figures(0, 0, 0, 0)
        share = AGED_SHARE_IF_FAR if self._tier.is_far() else AGED_SHARE
        is_young = 0 <= figures.written_bytes - self._since_bytes <= share * figures.limit_bytes
        if not is_young or real_time() > self._since + AGED_S:
            self.forget()
            self._since_bytes = figures.written_bytes
            self._since = real_time()

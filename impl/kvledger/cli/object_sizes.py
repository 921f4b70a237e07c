"""The size of each listed object. A file tells its size, but the master lists only keys, and must be asked for each size."""

import random
import statistics
from collections import defaultdict
from collections.abc import Collection, Mapping

from kvledger import labels
from kvledger.cli import masters, stored

MOST_QUESTIONS = 2000
"""Up to so many objects without a file, each size is exact. Beyond that, a sample of about so many stands for all."""
LEAST_SAMPLE = 10
KEYS_PER_QUERY = 25
"""The keys are part of a URL."""


class Sizes:
    """`in_memory` has the key in the memory, and `of_files` the size of the file, each by the object's name."""

    def __init__(
        self, memory: masters.Listing | None, in_memory: Mapping[str, str], of_files: Mapping[str, int]
    ) -> None:
        self._memory, self._in_memory = memory, in_memory
        self.of = dict(of_files)
        """By name. An object without a file is here after `find`."""
        self.exact = set(of_files)
        """The names whose size is no estimate."""

    def find(self, *groups: Collection[str]) -> None:
        """Each group of names gets its own sample. An object belongs to the first group that has it."""
        for names in groups:
            self._sample(names)

    def _sample(self, names: Collection[str]) -> None:
        kinds: dict[tuple[str, ...], list[str]] = defaultdict(list)
        for name in names:
            if name not in self.of:
                kinds[_kind(self._in_memory[name])].append(name)
        share = MOST_QUESTIONS / max(MOST_QUESTIONS, sum(map(len, kinds.values())))
        for alike in kinds.values():
            told = self._ask(random.sample(alike, min(len(alike), max(LEAST_SAMPLE, round(share * len(alike))))))
            self.of |= dict.fromkeys(alike, round(statistics.fmean(told.values() or [0]))) | told
            self.exact.update(told)

    def _ask(self, names: list[str]) -> dict[str, int]:
        if self._memory is None:
            return {}
        name_of = {self._in_memory[name]: name for name in names}
        keys = list(name_of)
        told: dict[str, int] = {}
        for start in range(0, len(keys), KEYS_PER_QUERY):
            told |= stored.sizes(self._memory.host, self._memory.port, keys[start : start + KEYS_PER_QUERY])
        return {name_of[key]: size for key, size in told.items()}


def _kind(key: str) -> tuple[str, ...]:
    """Objects of one format, namespace, shard and cache group differ in size only by how well they pack."""
    space, shard, group, _ = key.rsplit("@", 3)
    return labels.split(space)[0], shard, group

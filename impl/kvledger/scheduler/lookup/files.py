"""Asks the folder for the blocks that the store's memory lacks.

A question to a disk may hang, so another thread asks. The lookups' thread waits as long as answers keep coming. A folder that is
silent or too slow is paused for a while. Its blocks are misses meanwhile, and hits from memory go on.
"""

from collections.abc import Callable, Generator, Sequence
from itertools import islice, takewhile

from kvledger.background import LateError
from kvledger.disk.distance import Helpers
from kvledger.disk.folder import Folder
from kvledger.faults import Faults
from kvledger.health import Health
from kvledger.keys import KeySpace
from kvledger.scheduler.lookup.other_writers import IN_FOLDER, KeyQuery

Answers = list[list[int]]
"""For each shard of a query, the answer for each name."""
Search = Generator[list[str], list[bool], Sequence[int]]
"""Yields keys, and is told which have files. Returns the numbers of the query's blocks that the folder completes."""
DISK_LOOKUP = "disk lookup"
REST = 10
"""After a question that came too late, the folder is paused for so many times the allowed silence."""
SLOWEST_FILE_S = 0.002
"""A folder is too slow if its answers are farther apart, with all questions that are in flight."""
SAMPLED_FROM = 64
"""Blocks of one question. A distant folder is asked for only one shard of each, if all these files are there."""


class FileQuestions:
    """Only the lookups' thread uses this. `worked` is called after each `silence_s` in which the folder made progress."""

    def __init__(
        self, folder: Folder, keys: KeySpace, silence_s: float, faults: Faults, worked: Callable[[], None]
    ) -> None:
        self._folder = folder
        self._keys = keys
        self._faults = faults
        self._silence_s = silence_s
        self._worked = worked
        self._helpers = Helpers()  # its own, because a rank in this process may keep the others busy
        self._answers = self._recent_answers = 0
        self._health = Health(faults, pause_s=REST * silence_s)

    def add(self, queries: Sequence[KeyQuery], answers: Sequence[Answers]) -> None:
        """Change the store's answer from 0 to `IN_FOLDER` for each object that has a file."""
        gaps = [
            (query, shards)
            for query, shards in zip(queries, answers, strict=True)
            if query.lookup.asks_folder and any(0 in shard for shard in shards)
        ]
        if not gaps or not self._health.allow(DISK_LOOKUP):
            return
        found: dict[int, Sequence[int]] = {}
        self._await(lambda: self._find(gaps, found))
        for number, blocks in list(found.items()):  # a late thread goes on adding
            for shard in gaps[number][1]:
                for index in blocks:
                    shard[index] = shard[index] or IN_FOLDER

    def _await(self, find: Callable[[], None]) -> None:
        self._answers = 0
        try:
            self._health.call(find, 2 * self._silence_s, self._advances)
            self._health.worked(DISK_LOOKUP)
        except LateError:
            what = f"has answered for only {self._recent_answers} files" if self._recent_answers else "has not answered"
            meaning = (
                f"{self._folder.root} {what} within {self._silence_s:g} s, so its blocks are computed for a while; "
                "check that disk, or raise lookup_timeout_s"
            )
            self._faults.record("disk slow", meaning)
            self._health.failed(DISK_LOOKUP)
        except Exception as error:  # noqa: BLE001 - a lookup must never end the thread: it is a miss
            self._faults.raised("asking the folder", error)

    def _advances(self) -> bool:
        self._recent_answers, self._answers = self._answers, 0
        self._worked()
        return self._recent_answers * SLOWEST_FILE_S >= self._silence_s

    # -- the asking thread -----------------------------------------------------

    def _find(self, gaps: Sequence[tuple[KeyQuery, Answers]], found: dict[int, Sequence[int]]) -> None:
        """All searches take their steps together, so they share the round trips."""
        searches = {number: self._search(*gap) for number, gap in enumerate(gaps)}
        asked = {number: next(search) for number, search in searches.items()}
        while asked:
            all_keys = [key for keys in asked.values() for key in keys]
            answers = iter(self._folder.distance.each(self._has, all_keys, self._helpers))
            for number, keys in list(asked.items()):
                try:
                    asked[number] = searches[number].send(list(islice(answers, len(keys))))
                except StopIteration as end:
                    found[number] = end.value
                    del asked[number]

    def _has(self, key: str) -> bool:
        has_file = self._folder.has(key)
        self._answers += 1
        return has_file

    def _search(self, query: KeyQuery, shards: Answers) -> Search:
        """A hit ends at its first missing block, so a miss costs one question."""
        keys, count, scans = query.keys(self._keys), len(query.names), query.lookup.scanning
        lacking = [[keys[n * count + i] for n, shard in enumerate(shards) if shard[i] == 0] for i in range(count)]
        blocks = [index for index in range(count) if lacking[index]]
        # The shards take turns, so the sample also shows a rank that has written nothing.
        sample = {index: lacking[index].pop(index % len(lacking[index])) for index in blocks}

        def passing(candidates: Sequence[int], is_there: Callable[[int], bool]) -> list[int]:
            return list(filter(is_there, candidates) if scans else takewhile(is_there, candidates))

        first = yield [sample[blocks[0]]]
        if not (first[0] or scans):
            return ()
        rest = yield [sample[index] for index in blocks[1:]]
        sampled = passing(blocks, dict(zip(blocks, first + rest, strict=True)).__getitem__)
        # A load checks each file, so a gap that the sample overlooks costs only a computation.
        is_enough = not scans and len(sampled) == len(blocks) >= SAMPLED_FROM and self._folder.distance.is_far()
        others = [key for index in (sampled[-1:] if is_enough else sampled) for key in lacking[index]]
        answers = yield others
        missing = {key for key, has_file in zip(others, answers, strict=True) if not has_file}
        if is_enough and missing:
            others = [key for index in sampled[:-1] for key in lacking[index]]
            answers = yield others
            missing |= {key for key, has_file in zip(others, answers, strict=True) if not has_file}
        return passing(sampled, lambda index: missing.isdisjoint(lacking[index]))

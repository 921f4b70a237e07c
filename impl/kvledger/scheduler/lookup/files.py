"""Asks the folder for the blocks that the store's memory lacks.

A question to a disk may hang, so another thread asks, and the lookups' thread waits only briefly. A folder that is too slow is
left alone for a while. Its blocks are misses meanwhile, and hits from memory go on.
"""

import time
from collections.abc import Sequence
from concurrent.futures import Future, wait

from kvledger.background import call_in_thread
from kvledger.disk.folder import Folder
from kvledger.faults import Faults
from kvledger.keys import KeySpace
from kvledger.scheduler.lookup.other_writers import IN_FOLDER, KeyQuery
from kvledger.times import FOLDER_LOOKUP_SHARE

Answers = list[list[int]]
"""For each shard of a query, the answer for each name."""
REST = 10
"""After a question that came too late, the folder is left alone for so many times the allowed wait."""


class FileQuestions:
    """Only the lookups' thread uses this."""

    def __init__(self, folder: Folder, keys: KeySpace, lookup_timeout_s: float, faults: Faults) -> None:
        self._folder = folder
        self._keys = keys
        self._faults = faults
        self._round_s = self._left_s = FOLDER_LOOKUP_SHARE * lookup_timeout_s
        self._late: Future[None] | None = None
        self._rests_until = 0.0

    def new_round(self) -> None:
        self._left_s = self._round_s

    def add(self, queries: Sequence[KeyQuery], answers: Sequence[Answers]) -> None:
        """Change the store's answer from 0 to `IN_FOLDER` for each object that has a file."""
        gaps = [
            (query, shards)
            for query, shards in zip(queries, answers, strict=True)
            if query.lookup.asks_folder and any(0 in shard for shard in shards)
        ]
        if not gaps or self._is_resting():
            return
        found: list[tuple[list[int], int]] = []
        begin = time.monotonic()
        asking = call_in_thread("kvledger-folder", lambda: self._find(gaps, found))
        wait([asking], self._left_s)
        self._left_s -= time.monotonic() - begin
        if not asking.done():
            self._late, self._rests_until = asking, time.monotonic() + REST * self._round_s
            meaning = (
                f"{self._folder.root} has not answered within {self._round_s:g} s, so its blocks are computed for a "
                "while; check that disk, or raise lookup_timeout_s"
            )
            self._faults.record("disk slow", meaning)
        elif (error := asking.exception()) is not None:
            self._faults.raised("asking the folder", error)
        for shard, index in found[:]:  # a late thread goes on adding to the list
            shard[index] = IN_FOLDER

    def _is_resting(self) -> bool:
        return self._late is not None and (not self._late.done() or time.monotonic() < self._rests_until)

    def _find(self, gaps: Sequence[tuple[KeyQuery, Answers]], found: list[tuple[list[int], int]]) -> None:
        """Block by block. A hit ends at its first missing block, so a miss costs one question."""
        for query, shards in gaps:
            keys, count = query.keys(self._keys), len(query.names)
            for index in range(count):
                lacking = [(shard, keys[n * count + index]) for n, shard in enumerate(shards) if shard[index] == 0]
                if all(self._folder.has(key) for _, key in lacking):
                    found += [(shard, index) for shard, _ in lacking]
                elif not query.lookup.scanning:
                    break

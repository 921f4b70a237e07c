"""Chooses which of a request's complete blocks the next save takes, so that no block is saved twice or forgotten.

A request's *frontier* is the index of its first block that has not been considered yet. These rules hold:

- Only one open job at a time saves a given hash.
- Each block before the frontier has had a job, needs none, or waits for a retry.
- The frontier stops at a block for which the budget of pins has no room.

Model: the choice that `EmitStore` makes, the retries of `AfterReports`, the variable `knownStored`, and a tracker's
`frontier`, `retry` and `attempts`.
"""

import enum
from collections import Counter
from collections.abc import Sequence
from itertools import compress
from operator import not_

from kvledger.protocol.jobs import NO_BLOCK
from kvledger.protocol.known import KnownHashes
from kvledger.protocol.pins import PinTable
from kvledger.protocol.tracker import Tracker

KNOWN_HASHES = 1 << 17
"""The least capacity of `KnownHashes`. Each of its two halves must also hold the local prefix cache twice.

Otherwise renewals alone would fill a half, and cause ever more rechecks.
"""
STRETCH = 256

Chosen = tuple[Sequence[int], Sequence[int], Sequence[bytes]]
"""Blocks of a request: their indices, ids and names."""


class Decline(enum.Enum):
    """Why a complete block was not put into a save. The values are labels of a metric."""

    BUDGET = "budget"  # waits: too many blocks are pinned
    KNOWN = "known"  # this process stored it already
    IN_FLIGHT = "in_flight"  # another open job stores the same hash
    GONE = "gone"  # vLLM has given the block back: no layer of its group looks at it any more
    LOAD_PENDING = "load_pending"  # waits: bytes that it rests on are still being loaded
    TAINTED = "tainted"  # rests on bytes older than a reset
    MUTE = "mute"  # vLLM's prefix cache may hold wrong bytes: see `Ledger.mute`
    ATTEMPTS = "attempts"  # given up after the configured number of attempts

    __hash__ = object.__hash__  # Enum's own hash is a Python function, and a reason is counted for each block


class Selection:
    """The part of the ledger that chooses the blocks of each save.

    It skips blocks that are known to be stored or that another job is saving, and it schedules the retries of failed
    blocks.
    """

    def __init__(
        self,
        pins: PinTable,
        *,
        max_store_attempts: int,
        retry_backoff_s: float,
        outage_pause_s: float,
        cache_blocks: int = 0,
    ) -> None:
        self._pins = pins
        self._max_store_attempts = max_store_attempts
        self._retry_backoff_s = retry_backoff_s
        self._outage_pause_s = outage_pause_s
        self.known = KnownHashes(max(KNOWN_HASHES, 4 * cache_blocks))
        self.storing: set[bytes] = set()
        """Hashes that open store jobs write, each in one job only."""
        self.declined: Counter[Decline] = Counter()

    def choose(
        self, tracker: Tracker, storable: int, block_ids: Sequence[int], hashes: Sequence[bytes], now: float
    ) -> Chosen:
        """The blocks of `EmitStore` in table order. Advances the frontier."""
        first = tracker.frontier
        if first < storable and not tracker.retry:
            first = tracker.frontier = self._skip_known(first, storable, block_ids, hashes)
            if self._pins.all_fit(storable - first):
                tracker.frontier = storable
                run = range(first, storable)
                return self._choose_run(tracker, run, block_ids[first:storable], hashes[first:storable], now)
        chosen = self._choose_each(tracker, self._candidates(tracker, storable, now), block_ids, hashes, now)
        return chosen, [block_ids[i] for i in chosen], [hashes[i] for i in chosen]

    def _skip_known(self, first: int, stop: int, block_ids: Sequence[int], hashes: Sequence[bytes]) -> int:
        """Skip the leading runs of `STRETCH` blocks that need no save, and return the index after them.

        In a conversation, that skips nearly all blocks.
        """
        while (end := first + STRETCH) <= stop:
            names = hashes[first:end]
            if not self.known.has_young(names):
                names = list(compress(names, map(NO_BLOCK.__ne__, block_ids[first:end])))
                if not self.known.has_young(names):
                    break
            self.declined[Decline.KNOWN] += len(names)
            self.declined[Decline.GONE] += STRETCH - len(names)
            first = end
        return first

    def _choose_run(
        self, tracker: Tracker, run: range, blocks: Sequence[int], names: Sequence[bytes], now: float
    ) -> Chosen:
        """The usual case of `choose`: the budget has room for the whole run, so no block depends on the blocks before it."""
        chosen: Chosen = run, blocks, names
        if NO_BLOCK in blocks:
            chosen = self._decline(Decline.GONE, chosen, [block != NO_BLOCK for block in blocks])
        if known := self.known.among(chosen[2]):
            chosen = self._decline(Decline.KNOWN, chosen, [name not in known for name in chosen[2]])
        if in_flight := self.storing.intersection(chosen[2]):
            stays = [name not in in_flight for name in chosen[2]]
            tracker.retry = dict.fromkeys(compress(chosen[0], map(not_, stays)), now + self._retry_backoff_s)
            chosen = self._decline(Decline.IN_FLIGHT, chosen, stays)
        return chosen

    def _decline(self, reason: Decline, chosen: Chosen, stays: list[bool]) -> Chosen:
        """The blocks that stay. Counts the other blocks."""
        self.declined[reason] += stays.count(False)
        indices, blocks, names = chosen
        return list(compress(indices, stays)), list(compress(blocks, stays)), list(compress(names, stays))

    def _candidates(self, tracker: Tracker, storable: int, now: float) -> list[int]:
        """Indices to look at: due retries, then from the frontier on; `storable` can shrink below both (failed load)."""
        return [i for i in [*tracker.due(now), *range(tracker.frontier, storable)] if i < storable]

    def _choose_each(
        self,
        tracker: Tracker,
        candidates: Sequence[int],
        block_ids: Sequence[int],
        hashes: Sequence[bytes],
        now: float,
    ) -> list[int]:
        """`choose`, block by block."""
        chosen: list[int] = []
        for i in candidates:
            reason = self._redundant(block_ids[i], hashes[i])
            if reason is None and not self._pins.fits(len(chosen), block_ids[i]):
                self.declined[Decline.BUDGET] += 1
                break
            tracker.retry.pop(i, None)
            tracker.frontier = max(tracker.frontier, i + 1)
            if reason is None:
                chosen.append(i)
                continue
            self.declined[reason] += 1
            if reason is Decline.IN_FLIGHT:
                tracker.retry[i] = now + self._retry_backoff_s  # the other job may fail: look again
        return sorted(chosen)

    def _redundant(self, block_id: int, h: bytes) -> Decline | None:
        if block_id == NO_BLOCK:
            return Decline.GONE
        if h in self.known:
            return Decline.KNOWN
        return Decline.IN_FLIGHT if h in self.storing else None

    def retry_later(self, tracker: Tracker, index: int, now: float, *, tried: bool) -> None:
        """`AfterReports`: schedule another save of a block that has failed, up to `max_store_attempts` attempts.

        If the store was unavailable, the block was not `tried`, and no attempt is used up. Its retry then waits for as
        long as the ranks skip the store.
        """
        if not tried:
            tracker.retry[index] = now + self._outage_pause_s
            return
        tracker.attempts[index] = tracker.attempts.get(index, 0) + 1
        if tracker.attempts[index] < self._max_store_attempts:
            tracker.retry[index] = now + self._retry_backoff_s
        else:
            self.declined[Decline.ATTEMPTS] += 1

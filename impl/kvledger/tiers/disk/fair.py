"""The order of eviction with `fair_disk`: what the largest customers have beyond a common *reserve* ages faster.

Each sample shows the customers' sizes, so there is no index and no quota. A customer's newest files, up to the reserve, are
*spared*. Its older files are *surplus*, and go in the order of `candidates.py`, whoever owns them. So customers of similar size
get plain LRU, and the error of a sample can cost a customer only its oldest files.

A spared file goes, too, once it is `factor` times as old as the surplus that goes. Otherwise customers that have left would fill
the tier. The factor grows with the largest customer's share. It is 1 while all customers are small, as with a salt for each
conversation, because a sample cannot tell their sizes, and none of them displaces much.
"""

import heapq
import math
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

from kvledger.ageing import goes_first
from kvledger.labels import label_in
from kvledger.tiers.disk.candidates import DUE_SHARE, KEPT_SHARE, Candidate, Candidates, Queue
from kvledger.tiers.disk.usage import cost

SURPLUS_SHARE = 1 / 4
"""The reserve is chosen so that this share of the tier is surplus. With less, customers of similar size would lose hits."""
LEAST_RESERVE = 1 / 8
"""A share of the tier. A sample measures a smaller reserve too roughly, and its errors would cut holes into prompts."""
LARGE_SHARE, STEEPNESS, MOST_FACTOR = 1 / 6, 10, 64
"""The factor is 1 until a customer has `LARGE_SHARE` of the tier, and reaches its end at about a quarter."""
OUTDATED_SHARE = 1 / 8
"""The sizes of a sample hold until the tier has taken this share of its bytes."""
LONGEST_SPARED_NS = 7 * 86_400 * 10**9
"""A file that is unused for longer is surplus. The factor alone would not do, because a new writer underestimates old ages."""


def _owner(file: Candidate) -> str:
    return label_in(file.path.rpartition("/")[2]).customer


class Shares(NamedTuple):
    """What a sample says about the customers."""

    factor: float
    surplus_until_ns: dict[str, float]
    """For each customer that has more than the reserve, the last use of its newest surplus file."""
    abandoned_until_ns: int
    """A file whose last use is not later is surplus, whoever owns it."""

    @classmethod
    def of(cls, files: Sequence[Candidate], now_ns: int) -> "Shares":
        owned: dict[str, list[Candidate]] = {}
        sizes = Counter[str]()
        for file in files:
            customer = _owner(file)
            owned.setdefault(customer, []).append(file)
            sizes[customer] += cost(file.size)
        total = sizes.total()
        largest = sorted(sizes.values(), reverse=True)
        if not largest or largest[0] <= LARGE_SHARE * total:
            return cls(1, {}, 0)
        levels = ((size - SURPLUS_SHARE * total) / count for count, size in enumerate(accumulate(largest), 1))
        reserve = max(LEAST_RESERVE * total, *levels)
        until_ns = {one: _until_ns(owned[one], size - reserve) for one, size in sizes.items() if size > reserve}
        factor = min(MOST_FACTOR, (largest[0] / total / LARGE_SHARE) ** STEEPNESS)
        return cls(factor, until_ns, now_ns - LONGEST_SPARED_NS)

    def is_surplus(self, file: Candidate) -> bool:
        return file.used_ns <= max(self.abandoned_until_ns, self.surplus_until_ns.get(_owner(file), 0))

    def has_large_owner(self, file: Candidate) -> bool:
        return _owner(file) in self.surplus_until_ns


def _until_ns(files: Sequence[Candidate], surplus_bytes: float) -> float:
    """Superseded states do not count here. If they were the whole surplus, only other customers' files could be due."""
    for file in sorted(files):
        if not file.is_superseded and (surplus_bytes := surplus_bytes - cost(file.size)) <= 0:
            return file.used_ns
    return math.inf


def _split(files: list[Candidate], fits: Callable[[Candidate], bool]) -> tuple[list[Candidate], list[Candidate]]:
    """The files that fit, and the others."""
    parts: tuple[list[Candidate], list[Candidate]] = [], []
    for file in files:
        parts[not fits(file)].append(file)
    return parts


class FairCandidates(Candidates):
    """The inherited queues have the files that may be surplus. The latest sample decides that when a file's turn comes."""

    def __init__(self) -> None:
        super().__init__()
        self._shares = Shares(1, {}, 0)
        self._spared, self._spared_superseded = Queue(), Queue()
        self._spared_due_ns = -math.inf
        self._now_ns = self._written_bytes = self._used_bytes = 0
        self._weighed_at_bytes = -math.inf

    def note_writes(self, now_ns: int, written_bytes: int, used_bytes: int) -> None:
        super().note_writes(now_ns, written_bytes, used_bytes)
        self._now_ns, self._written_bytes, self._used_bytes = now_ns, written_bytes, used_bytes

    def is_outdated(self) -> bool:
        """Whether other customers may be the largest by now."""
        return abs(self._written_bytes - self._weighed_at_bytes) > OUTDATED_SHARE * self._used_bytes

    def weigh(self, files: Sequence[Candidate]) -> None:
        """Take the customers' sizes from this sample."""
        shares = Shares.of(files, self._now_ns)
        with self._lock:
            self._shares, self._weighed_at_bytes = shares, self._written_bytes
            self._spared_due_ns = -math.inf

    def add_sample(self, files: Sequence[Candidate], *, is_whole_tier: bool) -> None:
        self.weigh(files)
        super().add_sample(files, is_whole_tier=is_whole_tier)

    def _add_plain(self, plain: list[Candidate], *, is_whole_tier: bool) -> None:
        shares = self._shares
        if shares.factor == 1:
            super()._add_plain(plain, is_whole_tier=is_whole_tier)
            self._spared_due_ns = self._due_ns
            return
        surplus, others = _split(plain, shares.is_surplus)
        self._set_due(surplus, others)
        # A large customer's young file will probably be surplus by its turn, and keeping it saves samples.
        young, spared = _split(others, lambda file: file.used_ns > self._due_ns and shares.has_large_owner(file))
        exposed = sorted(surplus + young)
        for queue, files, due_ns in ((self._plain, exposed, self._due_ns), (self._spared, spared, self._spared_due_ns)):
            kept = 0 if queue.is_full else math.ceil(KEPT_SHARE * len(files))
            queue.push(file for at, file in enumerate(files) if at < kept or file.used_ns <= due_ns)

    def _set_due(self, surplus: list[Candidate], spared: list[Candidate]) -> None:
        """The due share counts bytes, because a flood may have few and large files."""
        age, factor = self._history.age, self._shares.factor
        due_bytes = DUE_SHARE * sum(cost(file.size) for file in surplus + spared)
        self._due_ns = self._spared_due_ns = -math.inf
        for _, is_spared, file in heapq.merge(
            ((-factor * age(file.used_ns), False, file) for file in surplus),
            ((-age(file.used_ns), True, file) for file in spared),
        ):
            if is_spared:
                self._spared_due_ns = file.used_ns
            else:
                self._due_ns = file.used_ns
            if (due_bytes := due_bytes - cost(file.size)) <= 0:
                break
        if self._due_ns == -math.inf:  # the surplus is in use, and its outdated candidates must still leave the queue
            due_age = age(self._spared_due_ns) / factor
            self._due_ns = max((file.used_ns for file in spared if age(file.used_ns) > due_age), default=-math.inf)

    def take(self, wanted_bytes: float, *, has_new_sample: bool) -> list[Candidate]:
        if self.is_outdated() and not has_new_sample:
            return []
        return super().take(wanted_bytes, has_new_sample=has_new_sample)

    def _next_plain(self) -> Candidate | None:
        plain, spared, shares, age = self._plain, self._spared, self._shares, self._history.age
        while shares.factor > 1 and plain.reaches(self._due_ns) and not shares.is_surplus(plain.heap[0]):
            file = plain.pop()
            if not spared.is_full:
                spared.push([file])
        if spared.reaches(self._spared_due_ns) and (
            not plain.reaches(self._due_ns) or age(spared.heap[0].used_ns) > shares.factor * age(plain.heap[0].used_ns)
        ):
            return spared.pop()
        return super()._next_plain()

    def _next_superseded(self, oldest_ns: float) -> Candidate | None:
        spared, shares, age = self._spared_superseded, self._shares, self._history.age
        while file := super()._next_superseded(oldest_ns):
            if shares.factor == 1 or shares.has_large_owner(file) or shares.is_surplus(file):
                return file
            if not spared.is_full:
                spared.push([file])
        oldest_age = shares.factor * age(oldest_ns)
        if self._spared_due_ns > -math.inf:  # the surplus may all be in use, and far younger than the files that go
            oldest_age = max(oldest_age, age(self._spared_due_ns))
        return spared.pop() if spared.heap and goes_first(age(spared.heap[0].used_ns), oldest_age) else None

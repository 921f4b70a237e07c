"""What is asked of the store for one request, part by part, and what its answers mean for a hit.

Spec: `ExternalHit` and `Missed`. A part is a run of names, and its answer how many of them are there before the first that
is not.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from kvledger.cache.groups import GroupPlan
from kvledger.keys import Form


def leading(found: Sequence[int]) -> int:
    """How many are there before the first that is not."""
    return next((i for i, one in enumerate(found) if one != 1), len(found))


@dataclass(slots=True, eq=False)
class Lookup:
    """The longest run of `hashes`, from the first on, that the store holds for every rank."""

    hashes: Sequence[bytes]
    epoch: str
    asked_at: float
    found: int = 0
    """Length of that run; while the lookup is not `done`, as far as it is known."""
    missed: bytes | None = None
    """The first hash that was not there, if the store said so (not after a failure)."""
    failed: bool = False
    forms: dict[bytes, Form] = field(default_factory=dict)
    """The names that the store has only in another form than this engine writes."""
    in_old_store: set[bytes] = field(default_factory=set)
    """During an upgrade of the store: the names of which the new store lacks a shard."""
    begun: bool = False
    """Whether the store has been asked about any of the hashes."""
    done: bool = False
    done_at: float = math.inf
    probes: bool = False
    """Whether the store has failed lately, and this lookup tests whether the store works again."""
    deadline: float = math.inf
    """Counted from when the store is first asked about it, or the scheduler waits for it: not while nobody does either."""
    keeps: bool = False
    """Whether each question leases all that it finds. Otherwise only `needed` must get a lease."""
    on_disk: set[bytes] | None = field(default_factory=set)
    """Names that were found, and that the store has only on disk. None if the store did not say."""

    reach: int = 0
    """With several groups: how many of `hashes` the groups that look at everything have. The hit may end before that."""
    scanning: bool = False
    """Whether the next question looks for the first name that is there, instead of the first name that is missing."""

    def end(self, now: float) -> None:
        """The answer is final."""
        self.done_at, self.done = now, True

    def needed(self) -> Sequence[bytes]:
        """The names that a load of the hit reads."""
        return self.hashes[: self.found]

    def next(self, most: int) -> Sequence[bytes]:
        """What to ask now, `most` names at most."""
        return self.hashes[self.found : self.found + most]

    def hear(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """For each name that was asked 1 if the store has it, 0 if not, or a code; whether the lookup is over."""
        good = leading(found)
        self.found += good
        self.failed = good < len(found) and found[good] < 0
        if good < len(asked) and not self.failed:
            self.missed = asked[good]
        return good < len(asked) or self.found == len(self.hashes)


MakeLookup = Callable[[Sequence[bytes], str, float], Lookup]
"""From names, key epoch, and the time (s)."""


@dataclass(slots=True, eq=False, kw_only=True)
class WholeLookup(Lookup):
    """The longest hit that is usable as a whole, of a model with layers that do not look at everything.

    First all blocks of the groups that do, as for any model. Then what the others will look at behind the end of that run,
    the last block first. If one of these is missing, the hit can only end before it. The store has such blocks for few ends,
    so a scan asks for one block of each earlier end, and the first end that it finds is checked in the same way.
    `hashes` are names of the request's blocks from `first` on; a hit ends where a block of each group does.
    """

    plan: GroupPlan
    first: int
    _end: int = field(init=False)
    """Where the hit ends, if all that is left to ask is there."""
    _left: Sequence[int] = field(init=False)
    """Positions in `hashes`."""
    _back: bool = False
    """Whether what is left is about layers that look back only so far."""

    def __post_init__(self) -> None:
        self._end = len(self.hashes)
        self._left = self.plan.always_seen(self._end)
        if not self._left:
            self._look_back()

    def needed(self) -> Sequence[bytes]:
        """See `Lookup.needed`."""
        skipped = set(self.plan.not_seen(self.first, self.first + self.found))
        return [name for i, name in enumerate(self.hashes[: self.found], self.first) if i not in skipped]

    def _scan(self, most: int) -> list[int]:
        """For `_end` and each end before it, the last block of a sliding group. Stops at an end that does not need that block."""
        plan, width = self.plan, self.plan.order.width
        last = next(i for i in reversed(range(width)) if plan.place(i)[0].slides)
        group = plan.place(last)[0]

        def needs_it(end: int) -> bool:
            tokens = plan.end(self.first + end)
            return group.first_seen(tokens) * group.block_size < tokens

        return [end - width + last for end in takewhile(needs_it, range(self._end, 0, -width)[:most])]

    def _end_at(self, end: int, *, scan: bool) -> None:
        """The hit ends here or earlier."""
        self._end = end
        self.scanning = scan and bool(self._scan(1))
        if not self.scanning:
            self._look_back()

    def _look_back(self) -> None:
        self._back = True
        self._left = [i - self.first for i in self.plan.seen_back(self.first + self._end) if i >= self.first]

    def next(self, most: int) -> Sequence[bytes]:
        """What to ask now, `most` names at most."""
        return [self.hashes[i] for i in (self._scan(most) if self.scanning else self._left[:most])]

    def hear(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """See `Lookup.hear`."""
        passed = next((i for i, one in enumerate(found) if one != 0), len(found)) if self.scanning else leading(found)
        if passed < len(found) and found[passed] < 0:
            self.failed = True
            return True
        if self.scanning:
            self._end_at(self._end - passed * self.plan.order.width, scan=passed == len(asked))
        elif passed < len(asked):
            self.missed = self.missed or asked[passed]
            end = max(0, self.plan.hit_before(self.first + self._left[passed]) - self.first)
            self.reach = self.reach if self._back else end
            self._end_at(end, scan=self._back)
        else:
            self._left = self._left[passed:]
            if not self._left and not self._back:
                self.reach = self._end
                self._look_back()
        if self._left or self.scanning:
            return False
        self.found = self._end
        return True


@dataclass(frozen=True, slots=True)
class Tail:
    """The begin of a block of each group, up to where some prompt has ended: `tokens` behind the last whole blocks, and the
    names that it has in the store."""

    tokens: int
    names: Sequence[bytes]


@dataclass(slots=True, eq=False, kw_only=True)
class TailLookup(WholeLookup):
    """As `WholeLookup`, where core can go on within a block: the longest tail behind the first run of blocks, if there is any.

    It has all that layers will look at behind it but that run: its groups look at everything, or at the last state.
    """

    tails: Callable[[int], Sequence[Tail]]
    """Those that there may be behind so many of the request's blocks, the longest first."""
    tail: Tail | None = None
    """What the hit has beside the blocks that were found."""
    gone: list[bytes] = field(default_factory=list)
    """Names of tails that the store does not have."""
    _candidates: Sequence[Tail] | None = None

    def needed(self) -> Sequence[bytes]:
        """See `Lookup.needed`."""
        if self.tail is None:
            return super(TailLookup, self).needed()
        return [*(self.hashes[i] for i in self.plan.always_seen(self.found)), *self.tail.names]

    def _look_back(self) -> None:
        if self._candidates is None:
            self._candidates = self.tails(self.first + self._end)
            self.scanning = bool(self._candidates)  # one name of each candidate shows which there are
        if not self._candidates:
            super(TailLookup, self)._look_back()

    def next(self, most: int) -> Sequence[bytes]:
        """See `Lookup.next`."""
        if not self._candidates:
            return super(TailLookup, self).next(most)
        if self.scanning:
            return [tail.names[-1] for tail in self._candidates]
        return self._candidates[0].names

    def hear(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """See `Lookup.hear`."""
        if not self._candidates:
            over = super(TailLookup, self).hear(asked, found)
            if not self._candidates:
                return over
            self.found = 0  # not before the tails have been asked for
            return False
        if min(found) < 0:
            self.failed = True
            return True
        if not self.scanning and leading(found) == len(found):
            self.found, self.tail = self._end, self._candidates[0]
            return True
        there = [1 if one == 1 else 0 for one in found] if self.scanning else [0, *[1] * (len(self._candidates) - 1)]
        self.scanning = False
        self.gone += [name for tail, one in zip(self._candidates, there, strict=True) if not one for name in tail.names]
        self._candidates = [tail for tail, one in zip(self._candidates, there, strict=True) if one]
        if self._candidates:
            return False
        self._look_back()
        if not self._left:
            self.found = self._end
        return not self._left

"""The state of one lookup: which blocks to ask the store for next, and where the hit ends.

The lookup thread calls `next` for the names to ask, and `on_answer` with the store's answers, until `on_answer` returns True.
The model decides the class: `Lookup` for full attention, `WholeLookup` for sliding windows, chunked attention or recurrent
state, and `TailLookup` if a hit may also end within a block.

Spec: `ExternalHit` and `Missed`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from kvledger.cache.groups import GroupPlan
from kvledger.keys import Form

SCAN_SHARE = 4
"""A scan's next question covers a quarter as many ends as the scan has passed.

Mooncake 0.3.13 renews each object that a question finds. So a scan must not reach far beyond the state that it needs.
"""


def leading(found: Sequence[int]) -> int:
    """The number of answers before the first answer that is not 1 ("the store has this block")."""
    return next((i for i, one in enumerate(found) if one != 1), len(found))


class Place(NamedTuple):
    """Where a found block lies. One shard is enough to set a field."""

    form: Form | None = None
    """Set if the store has the block only in another form than this engine writes."""
    in_old_store: bool = False
    """During an upgrade of the store: the new store lacks the block."""
    in_folder: bool = False
    """The store's memory lacks the block, and the folder has it."""
    on_ssd_tier: bool | None = False
    """Only Mooncake's SSD tier has the block. None if the store did not say."""


IN_MEMORY = Place()


@dataclass(slots=True, eq=False)
class Lookup:
    """Finds how many of the blocks in `hashes` the store has, from the first block on and without a gap."""

    hashes: Sequence[bytes]
    epoch: str
    asked_at: float
    found: int = 0
    """How many of `hashes` the hit covers. This is final only when the lookup is `done`."""
    missed: bytes | None = None
    """The first name for which the store answered "not there". An error or a timeout does not set this."""
    failed: bool = False
    places: dict[bytes, Place] = field(default_factory=dict)
    """Where the found blocks lie. A block without an entry is `IN_MEMORY`, so the usual hit leaves this empty."""
    asks_folder: bool = True
    begun: bool = False
    """Whether the store has been asked about any of the hashes."""
    done: bool = False
    done_at: float = math.inf
    is_trial: bool = False
    """Whether the store has failed lately, and this lookup tests whether the store works again."""
    deadline: float = math.inf
    """When the lookup ends with what it has found, by a clock that stands still while the tiers answer in time."""
    keeps: bool = False
    """Whether each question protects all blocks that it finds from eviction. Otherwise only the `needed` blocks get a lease."""
    reach: int = 0
    """With sliding groups: what `found` would be if only the full-attention groups counted."""
    scanning: bool = False
    """Whether the next question looks for the first name that is there, instead of the first name that is missing."""

    def end(self, now: float) -> None:
        """Mark the result as final."""
        self.done_at, self.done = now, True

    def place(self, name: bytes) -> Place:
        return self.places.get(name, IN_MEMORY)

    def take_places(self, other: "Lookup", names: Sequence[bytes]) -> None:
        """Another lookup has found these blocks."""
        if other.places:
            self.places |= {name: other.places[name] for name in names if name in other.places}

    def outside_folder(self, names: Sequence[bytes]) -> Sequence[bytes]:
        """Of these found blocks, those that the store itself has."""
        return [name for name in names if not self.place(name).in_folder] if self.places else names

    def needed(self) -> Sequence[bytes]:
        """The names that a load of the hit reads."""
        return self.hashes[: self.found]

    def next(self, most: int) -> Sequence[bytes]:
        """The names to ask the store for next, at most `most`."""
        return self.hashes[self.found : self.found + most]

    def on_answer(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """Take the store's answers to the names from `next`. Returns True if the lookup needs no further question.

        `found` has one answer for each name: 1 if the store has the block, 0 if not, and a negative code after an error.
        """
        good = leading(found)
        self.found += good
        self.failed = good < len(found) and found[good] < 0
        if good < len(asked) and not self.failed:
            self.missed = asked[good]
        return good < len(asked) or self.found == len(self.hashes)


MakeLookup = Callable[[Sequence[bytes], str, float], Lookup]
"""Makes a lookup from the names, the epoch of the keys, and the present time in seconds."""


@dataclass(slots=True, eq=False, kw_only=True)
class WholeLookup(Lookup):
    """Finds the longest hit for a model in which some layers read only the last tokens.

    Such a *sliding* group has a window, chunks or a recurrent state. A hit needs all blocks of the full-attention groups, but
    of a sliding group only the blocks just before the hit's end. The store has those only for a few ends, such as the ends of
    earlier prompts. So the lookup searches backwards for an end whose blocks are all there.

    Example: blocks have 16 tokens, group F has full attention, and group W has a window of 32 tokens. For a prompt of six
    blocks, `hashes` is F0 W0 F1 W1 ... F5 W5. The store has F0 to F4, W1 and W2.

    1. The lookup asks for F0 to F5. F5 is missing, so the hit has at most 80 tokens, and `reach` is 10.
    2. It asks for the window before token 80: W4 and W3. W4 is missing, so the hit must end earlier.
    3. It *scans*: it asks for the last window block of earlier ends, first W3 and then W2. W2 is there.
    4. It asks for the whole window of that end: W2 and W1. Both are there. After a miss it would scan again.

    The hit has 48 tokens, and `found` is 6. The load reads F0, F1, F2, W1 and W2.

    `first` is the number of the request's block with which `hashes` begins.
    """

    plan: GroupPlan
    first: int
    _end: int = field(init=False)
    """What `found` will be if the store has all blocks in `_left`."""
    _left: Sequence[int] = field(init=False)
    """The positions in `hashes` that the lookup must still ask for."""
    _back: bool = False
    """Whether the full-attention groups are done, so that `_left` has blocks of the sliding groups."""
    _scanned: int = 0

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
        """The positions for a scan: the last sliding block of a hit that ends at `_end`, and of each earlier end.

        The list stops at an end that needs no such block, for example the end of a chunk.
        """
        plan, width = self.plan, self.plan.order.width
        sliding = [i for i in reversed(range(width)) if plan.place(i)[0].slides]
        # Most ends need no block of a group that has only its last window, so such a group cannot tell them apart.
        last = min(sliding, key=lambda i: plan.place(i)[0].only_last_window)
        group = plan.place(last)[0]

        def needs_it(end: int) -> bool:
            tokens = plan.end(self.first + end)
            return group.first_seen(tokens) * group.block_size < tokens

        return [end - width + last for end in takewhile(needs_it, range(self._end, 0, -width)[:most])]

    def _end_at(self, end: int, *, scan: bool) -> None:
        """Shorten the hit to at most `end` blocks. Then scan for an end, or check the sliding groups at this end."""
        self._end = end
        self.scanning = scan and bool(self._scan(1))
        if not self.scanning:
            self._look_back()

    def _look_back(self) -> None:
        """Ask next for the blocks that the sliding groups need if the hit ends at `_end`."""
        self._back = True
        self._left = [i - self.first for i in self.plan.seen_back(self.first + self._end) if i >= self.first]

    def next(self, most: int) -> Sequence[bytes]:
        """See `Lookup.next`."""
        positions = self._scan(min(most, 1 + self._scanned // SCAN_SHARE)) if self.scanning else self._left[:most]
        return [self.hashes[i] for i in positions]

    def on_answer(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """See `Lookup.on_answer`."""
        passed = next((i for i, one in enumerate(found) if one != 0), len(found)) if self.scanning else leading(found)
        if passed < len(found) and found[passed] < 0:
            self.failed = True
            return True
        if self.scanning:
            self._scanned += passed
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
    """The partly filled last blocks of an earlier prompt, one block for each cache group.

    `tokens` is the number of tokens behind the last full block. `names` are the names of these blocks in the store.
    """

    tokens: int
    names: Sequence[bytes]


@dataclass(slots=True, eq=False, kw_only=True)
class TailLookup(WholeLookup):
    """Finds the longest hit for a model with recurrent state, if vLLM can continue within a block.

    After the full-attention blocks, this lookup first tries the tails that could follow them. A tail contains the recurrent
    state at its end, so a hit with a tail needs no earlier state. Without a tail, the lookup continues as a `WholeLookup`.

    Example: blocks have 64 tokens, and a hit may end at each multiple of 16. Group F has full attention, and group S has the
    state. The prompt has 180 tokens, so `hashes` is F0 S0 F1 S1. An earlier prompt has stored F0, F1, and a tail at token 160.

    1. The lookup asks for F0 and F1. Both are there, which makes 128 tokens.
    2. A tail could end at token 176, 160 or 144. The lookup asks for one name of each tail, and finds the tail at 160.
    3. It asks for both names of that tail. They are there. After a miss it would try the next shorter tail that it has found.

    The hit has 160 tokens: `found` is 4, and `tail.tokens` is 32. The load reads F0, F1 and the two blocks of the tail.
    """

    tails: Callable[[int], Sequence[Tail]]
    """Takes a number of the request's blocks. Returns the tails that could follow these blocks, the longest first."""
    tail: Tail | None = None
    """The tail with which the hit ends. None if the hit ends with a full block."""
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
            self.scanning = bool(self._candidates)  # one name of each tail shows which tails exist
        if not self._candidates:
            super(TailLookup, self)._look_back()

    def next(self, most: int) -> Sequence[bytes]:
        """See `Lookup.next`."""
        if not self._candidates:
            return super(TailLookup, self).next(most)
        if self.scanning:
            return [tail.names[-1] for tail in self._candidates]
        return self._candidates[0].names

    def on_answer(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """See `Lookup.on_answer`."""
        if not self._candidates:
            over = super(TailLookup, self).on_answer(asked, found)
            if not self._candidates:
                return over
            self.found = 0  # the hit is unknown until the store has answered for the tails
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

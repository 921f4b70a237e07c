"""The state of one lookup: which blocks to ask the store for next, and where the hit ends.

The lookup thread calls `next` for the names to ask, and `on_answer` with the store's answers, until `on_answer` returns True.
The model decides the class: `Lookup` for full attention, and `WholeLookup` for sliding windows, chunked attention or recurrent
state.

Spec: `ExternalHit` and `Missed`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from kvledger.cache.groups import GroupPlan, Piece
from kvledger.identity.names import NameOf
from kvledger.keys import Form
from kvledger.tiers.interface import Tier

SCAN_SHARE = 4
"""A scan's next question covers a quarter as many ends as the scan has passed.

Mooncake 0.3.13 renews each object that a question finds. So a scan must not reach far beyond the state that it needs.
"""


def leading(found: Sequence[int]) -> int:
    """The number of answers before the first answer that is not 1 ("the store has this block")."""
    if found.count(1) == len(found):  # the usual answer for a hit, in a fraction of the time
        return len(found)
    return next((i for i, one in enumerate(found) if one != 1), len(found))


class Place(NamedTuple):
    """Where a found block lies. One shard is enough to set a field."""

    form: Form | None = None
    """Set if the store has the block only in another form than this engine writes."""
    tier: Tier | None = None
    """Set if the store's memory lacks the block."""
    on_ssd_tier: bool | None = False
    """Only Mooncake's SSD tier has the block. None if the store did not say."""


IN_MEMORY = Place()


@dataclass(slots=True, eq=False)
class Lookup:
    """Finds how many of the blocks in `hashes` the store has, from the first block on and without a gap."""

    hashes: Sequence[bytes]
    epoch: str
    asked_at: float
    """In running time, like `done_at`."""
    found: int = 0
    """How many of `hashes` the hit covers. This is final only when the lookup is `done`."""
    tail_tokens: int = 0
    """The hit's tokens behind these blocks, if the hit ends within a block."""
    missed: bytes | None = None
    """The first name for which the store answered "not there". An error or a timeout does not set this."""
    failed: bool = False
    places: dict[bytes, Place] = field(default_factory=dict)
    """Where the found blocks lie. A block without an entry is `IN_MEMORY`, so the usual hit leaves this empty."""
    left_out: tuple[Tier, ...] = ()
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
    really_asked_at: float = 0.0
    """The moment of `asked_at` in real time."""

    def age_s(self, really_now: float) -> float:
        """The real time since the lookup ended, plus the pauses before that, because the store may have answered before them."""
        return really_now - self.really_asked_at - (self.done_at - self.asked_at) if self.done else 0.0

    def end(self, now: float) -> None:
        """Mark the result as final."""
        self.done_at, self.done = now, True

    def place(self, name: bytes) -> Place:
        return self.places.get(name, IN_MEMORY)

    def take_places(self, other: "Lookup", names: Sequence[bytes]) -> None:
        """Another lookup has found these blocks."""
        if other.places:
            self.places |= {name: other.places[name] for name in names if name in other.places}

    def in_store(self, names: Sequence[bytes]) -> Sequence[bytes]:
        """Of these found blocks, those that the store itself has."""
        return [name for name in names if self.place(name).tier is None] if self.places else names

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

    If vLLM can resume within a block, each multiple of `plan.tail_unit` is an end, too. Such an end also needs the partly filled
    blocks of full attention, its *tail*. Between steps 1 and 2 the lookup then scans the ends within the missing block.

    `first` is the number of the request's block with which `hashes` begins. A hit has at most `most` tokens of the request.
    """

    plan: GroupPlan
    first: int
    most: int
    name_of: NameOf
    _attention: Sequence[int] = field(init=False)
    """The positions in `hashes` of the full-attention blocks that the lookup must still ask for."""
    _end: int = field(init=False)
    """The request's token at which the hit ends if the store has all that is left to ask for."""
    _pieces: Sequence[Piece] = ()
    """What the lookup must still ask for at `_end`."""
    _scanned: int = 0

    def __post_init__(self) -> None:
        self._attention = self.plan.always_seen(len(self.hashes))
        if not self._attention:
            self._reached(len(self.hashes))

    @property
    def _begin(self) -> int:
        return self.plan.end(self.first)

    @property
    def _reach_end(self) -> int:
        return self.plan.end(self.first + self.reach)

    def _pieces_at(self, end: int) -> list[Piece]:
        begin = self._begin
        return [piece for piece in self.plan.end_pieces(end) if piece.end > begin]

    def needed(self) -> Sequence[bytes]:
        """See `Lookup.needed`."""
        pieces = self._pieces_at(self.plan.end(self.first + self.found) + self.tail_tokens)
        attention = [self.hashes[i] for i in self.plan.always_seen(self.found)]
        return [*attention, *map(self.name_of, reversed(pieces))]

    def _reached(self, reach: int) -> None:
        """The store has the full-attention blocks among the first `reach` hashes."""
        self.reach, self._attention = reach, ()
        self._end_before(min(self.most + 1, self._reach_end + self.plan.order.tokens))

    def _end_before(self, tokens: int) -> None:
        """Shorten the hit. The end of the full-attention blocks is so likely that it is checked without a scan."""
        self._end = max(self._begin, self.plan.longest_hit(tokens - 1))
        self.scanning = self._end != self._reach_end and bool(self._scan(1))
        self._pieces = () if self.scanning else self._pieces_at(self._end)

    def _scan(self, count: int) -> list[Piece]:
        """One sliding piece of a hit that ends at `_end`, and of each earlier end.

        The list stops at an end that needs no such piece, for example the end of a chunk.
        """
        # Most ends need no block of a group that has only its last window, so such a group cannot tell them apart.
        sliding = [group for group in reversed(self.plan.groups) if group.slides]
        group = min(sliding, key=lambda group: (group.only_last_window, not group.recurrent))
        stop = self._reach_end if self._end > self._reach_end else self._begin
        ends = range(self._end, stop, -self.plan.hit_unit)[:count]
        needing = takewhile(lambda end: group.first_seen(end) * group.block_size < end, ends)
        return [Piece(group, end) for end in needing]

    def next(self, most: int) -> Sequence[bytes]:
        """See `Lookup.next`."""
        if self._attention:
            return [self.hashes[i] for i in self._attention[:most]]
        ends_in_block = self.plan.order.tokens // self.plan.hit_unit
        count = min(most, ends_in_block + self._scanned // SCAN_SHARE)
        pieces = self._scan(count) if self.scanning else self._pieces[:most]
        return [self.name_of(piece) for piece in pieces]

    def on_answer(self, asked: Sequence[bytes], found: Sequence[int]) -> bool:
        """See `Lookup.on_answer`."""
        passed = next((i for i, one in enumerate(found) if one != 0), len(found)) if self.scanning else leading(found)
        has_stopped = passed < len(asked)
        if has_stopped and found[passed] < 0:
            self.failed = True
            return True
        if self.scanning:
            self._pass_ends(passed, has_found=has_stopped)
        elif has_stopped:
            self.missed = self.missed or asked[passed]
            self._miss(passed)
        elif self._attention:
            self._attention = self._attention[passed:]
            if not self._attention:
                self._reached(len(self.hashes))
        else:
            self._pieces = self._pieces[passed:]
        if self._attention or self._pieces or self.scanning:
            return False
        self.found = self.plan.hit(self._end) - self.first
        self.tail_tokens = self._end - self.plan.floor(self._end)
        return True

    def _pass_ends(self, count: int, *, has_found: bool) -> None:
        self._scanned += count
        self._end -= count * self.plan.hit_unit
        if has_found:
            self.scanning, self._pieces = False, self._pieces_at(self._end)
        else:
            self._end_before(self._end + 1)

    def _miss(self, position: int) -> None:
        """The store lacks the name at this position of the last question."""
        if self._attention:
            index = self._attention[position]
            self._reached(index - index % self.plan.order.width)
        else:
            self._end_before(self._pieces[position].end)

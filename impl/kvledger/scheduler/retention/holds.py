"""Which blocks are kept, until when, and which blocks give way at a limit. No clock, thread or store.

At each limit, the customer that has most gives way. So a lone customer may use the whole limit, and each of n customers
can count on an n-th of it. The requests without a salt are one customer.
"""

import math
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from kvledger.labels import NO_LABEL, Label
from kvledger.scheduler.retention.kept_blocks import STRETCH, KeptBlocks
from kvledger.scheduler.retention.shares import Shares
from kvledger.scheduler.retention.soft_pins import SoftPins

MAX_HOLDS = 4096
MAX_NAMES = 1 << 20
"""Limits the memory of all holds together. Here a block counts once for each hold that has it."""
MAX_PINNED_LIMITS = 2
"""With their surplus, the soft pins of all customers may have so many times `max_blocks`."""
CUT_SHARE = 8
"""Equal customers give way in turns, each by this part of its blocks. Single blocks would take too many turns."""


@dataclass(slots=True, eq=False)
class Hold:
    """A prefix that is kept."""

    names: Sequence[bytes]
    """Empty once the hold has ended."""
    until: float = math.inf
    """Infinite while the request runs."""
    lease_id: str | None = None
    """The id in vLLM's hint. It is empty for the option `keep`, and None while the request runs."""
    path: Sequence[bytes] = ()
    """All blocks of the prefix, also the states that are not kept. `Holds.add` forgets them."""
    last_hit: Sequence[bytes] = ()
    """The blocks that a hit on the request's last new state needs. Empty if the request has written no state."""
    last_state: int = 0
    """After how many tokens the last kept state lies."""
    label: Label = NO_LABEL

    @property
    def customer(self) -> str:
        return self.label.customer


class Holds:
    """Holds and soft pins on at most `max_blocks` different blocks, apart from the surplus of `soft_pins`.

    `on_cut_short` is called for each hold that a limit ends or shortens. No two customers have a block in common.
    """

    def __init__(self, max_blocks: int, on_cut_short: Callable[[], None]) -> None:
        self._max_blocks = max_blocks
        self._on_cut_short = on_cut_short
        self._holds: dict[str, dict[Hold, None]] = {}  # by customer, the oldest first
        self._successors: dict[Hold, Hold] = {}
        """For an earlier turn of a lease, the later turn that replaces it as soon as the later state is stored."""
        self._kept = KeptBlocks()
        self.blocks = self._kept.blocks
        self._numbers, self._names, self._held, self._held_or_pinned = Shares(), Shares(), Shares(), Shares()
        self.soft_pins = SoftPins(self._held_or_pinned)

    def add(self, hold: Hold) -> None:
        """A prefix that is too long loses its end, because a hit needs the beginning."""
        most = max(0, self._max_blocks - self.soft_pins.pinned[hold.customer])
        if len(hold.names) > most:
            hold.names = hold.names[:most]
            hold.path = hold.last_hit = ()
            self._on_cut_short()
        if not hold.names:
            return
        names, hold.names = hold.names, ()
        self._rename(hold, names)
        if hold.lease_id is not None:
            self._follow_earlier_turns(hold)
        hold.path = ()
        self._holds.setdefault(hold.customer, {})[hold] = None
        self._numbers.add(hold.customer, 1)
        self._shrink(self._held_or_pinned, self._max_blocks)
        for shares, limit in ((self._numbers, MAX_HOLDS), (self._names, MAX_NAMES)):
            while shares.total > limit:
                self.drop(next(iter(self._holds[shares.largest()])))
                self._on_cut_short()

    def pin(self, customer: str, names: Sequence[bytes], epoch: str, now: float) -> bool:
        """Count soft pins on all these blocks, or on none. Only customers that keep more make room for them."""
        self.soft_pins.expire(now)
        if not self._has_room_for_pins(customer, self.soft_pins.new_among(names, epoch)):
            return False
        self.soft_pins.add(customer, names, epoch, now)
        self._shrink(self._held_or_pinned, self._max_blocks)
        return True

    def _has_room_for_pins(self, customer: str, new: int) -> bool:
        kept, pins = self._held_or_pinned, self.soft_pins
        if pins.surplus[customer] or pins.pinned.total + new > MAX_PINNED_LIMITS * self._max_blocks:
            return False
        lacking = kept.total + new - self._max_blocks
        if lacking <= 0:
            return True
        equal_share = self._max_blocks // (len(kept) + (not kept[customer]))
        return kept[customer] + new <= max(equal_share, kept[kept.largest()] - lacking if kept else 0)

    def _follow_earlier_turns(self, hold: Hold) -> None:
        earlier = [old for old in self._holds.get(hold.customer, ()) if old.lease_id == hold.lease_id]
        names = set(hold.names)
        if hold.lease_id:  # as in vLLM: a lease has one end, and a retain never shortens the lease
            until = max(one.until for one in (hold, *earlier))
            for one in (hold, *earlier):
                one.until = until
        path = names.union(hold.path)
        for old in earlier:
            if old.until <= hold.until and old.names[-1] in path and path.issuperset(old.names):
                # Without a lease id the earlier turn may be another client's, so its states stay for their own time.
                if hold.lease_id and hold.last_hit and hold.last_state >= old.last_state:
                    self._successors[old] = hold
                self._reduce(old, [name for name in old.names if name not in names])

    def drop_replaced(self, stored: Container[bytes]) -> None:
        """End each earlier turn whose successor can be hit. Until then the earlier state may be the only one that exists."""
        later = set(self._successors.values())
        # The state is the last block, and the most likely one to be missing.
        complete = {hold for hold in later if hold.last_hit and all(name in stored for name in reversed(hold.last_hit))}
        for old, successor in list(self._successors.items()):
            if successor in complete:
                self.drop(old)

    def _reduce(self, hold: Hold, names: Sequence[bytes], *, is_beginning: bool = False) -> None:
        if not names:
            self.drop(hold)
            return
        self._rename(hold, names, same=len(names) * is_beginning)
        hold.last_hit = ()  # `MAX_NAMES` would no longer limit its memory

    def halve(self) -> None:
        """Release at least half of the held blocks."""
        self._shrink(self._held, self._held.total // 2)

    def _shrink(self, shares: Shares, most: int) -> None:
        cut: set[Hold] = set()
        average_excess = (shares.total - most) // max(1, len(shares))
        while shares.total > most:
            customer, second = shares.largest(), shares.second_amount()
            has, equal_share = shares[customer], most // len(shares)
            blocks = min(shares.total - most, has - equal_share, max(has - second, has // CUT_SHARE, average_excess, 1))
            if customer not in self._holds:
                self.soft_pins.make_surplus(customer, blocks)
                continue
            oldest = next(iter(self._holds[customer]))
            cut.add(oldest)
            can_spare_it = not second or has - len(oldest.names) >= max(second, equal_share)
            # A prefix with states is useless without its end.
            self._reduce(oldest, () if can_spare_it or oldest.last_state else oldest.names[:-blocks], is_beginning=True)
            if shares[customer] == has:  # a later hold has the same blocks
                self.drop(oldest)
        for _ in cut:
            self._on_cut_short()

    def drop(self, hold: Hold) -> None:
        own = self._holds.get(hold.customer, {})
        if hold not in own:
            return
        del own[hold]
        if not own:
            del self._holds[hold.customer]
        self._successors.pop(hold, None)
        self._numbers.add(hold.customer, -1)
        self._rename(hold, ())

    def _rename(self, hold: Hold, names: Sequence[bytes], same: int = 0) -> None:
        """Give the hold these blocks in place of its present ones. Both begin with `same` equal blocks."""
        before, first = len(self.blocks), same - same % STRETCH
        self._kept.add(names[first:])
        self._kept.remove(hold.names[first:])
        self._names.add(hold.customer, len(names) - len(hold.names))
        for shares in (self._held, self._held_or_pinned):
            shares.add(hold.customer, len(self.blocks) - before)
        hold.names = names

    def release(self, customer: str, lease_ids: Container[str | None]) -> None:
        for hold in [hold for hold in self._holds.get(customer, ()) if hold.lease_id in lease_ids]:
            self.drop(hold)

    def drop_if(self, is_over: Callable[[Hold], bool]) -> None:
        for hold in [hold for own in self._holds.values() for hold in own if is_over(hold)]:
            self.drop(hold)

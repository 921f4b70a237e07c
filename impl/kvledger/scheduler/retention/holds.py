"""Which blocks are kept, until when, and which blocks give way at a limit. No clock, thread or store."""

import math
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from kvledger.scheduler.retention.kept_blocks import KeptBlocks

MAX_HOLDS = 4096
MAX_NAMES = 1 << 20
"""Limits the memory of all holds together. Here a block counts once for each hold that has it."""


@dataclass(slots=True, eq=False)
class Hold:
    """A prefix that is kept."""

    names: Sequence[bytes]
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


class Holds:
    """At most `max_blocks` different blocks. `on_cut_short` is called for each hold that a limit ends or shortens."""

    def __init__(self, max_blocks: int, on_cut_short: Callable[[], None]) -> None:
        self._max_blocks = max_blocks
        self._on_cut_short = on_cut_short
        self._holds: dict[Hold, None] = {}  # the oldest first
        self._names = 0
        self._successors: dict[Hold, Hold] = {}
        """For an earlier turn of a lease, the later turn that replaces it as soon as the later state is stored."""
        self._kept = KeptBlocks()
        self.blocks = self._kept.blocks

    def add(self, hold: Hold, taken: int = 0) -> None:
        """The oldest holds make room. A prefix that is too long loses its end, because a hit needs the beginning.

        `taken` blocks of the limit are kept in another way.
        """
        most = self._max_blocks - taken
        if len(hold.names) > most:
            hold.names = hold.names[:most]
            hold.path = hold.last_hit = ()
            self._on_cut_short()
        if not hold.names:
            return
        self._count(hold.names)
        if hold.lease_id is not None:
            self._follow_earlier_turns(hold)
        hold.path = ()
        self._holds[hold] = None
        self.shrink(most)

    def _follow_earlier_turns(self, hold: Hold) -> None:
        earlier, names = [old for old in self._holds if old.lease_id == hold.lease_id], set(hold.names)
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

    def _reduce(self, hold: Hold, names: Sequence[bytes]) -> None:
        if not names:
            self.drop(hold)
            return
        self._count(names)
        self._uncount(hold.names)
        hold.names = names
        hold.last_hit = ()  # `MAX_NAMES` would no longer limit its memory

    def shrink(self, blocks: int) -> None:
        while len(self.blocks) > blocks or len(self._holds) > MAX_HOLDS or self._names > MAX_NAMES:
            self.drop(next(iter(self._holds)))
            self._on_cut_short()

    def drop(self, hold: Hold) -> None:
        if hold not in self._holds:
            return
        del self._holds[hold]
        self._successors.pop(hold, None)
        self._uncount(hold.names)

    def _count(self, names: Sequence[bytes]) -> None:
        self._names += len(names)
        self._kept.add(names)

    def _uncount(self, names: Sequence[bytes]) -> None:
        self._names -= len(names)
        self._kept.remove(names)

    def drop_if(self, is_over: Callable[[Hold], bool]) -> None:
        for hold in list(filter(is_over, self._holds)):
            self.drop(hold)

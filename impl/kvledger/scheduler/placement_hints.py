"""Tells the ranks which blocks should lie with the same memory owner. A hit ends at its first hole, so a conversation that is
spread over all owners loses nearly all its hits with one owner.

No hash names a conversation, because nothing in a prompt says where the shared system prompt ends. So a request's new blocks go
beside the block before them. But if this engine has already continued that block in another way, the block is the end of a
shared prefix. Then the new blocks begin a conversation, and their own hash chooses the owner.
"""

from collections.abc import Sequence
from typing import NamedTuple

from kvledger.cache.groups import GroupPlan

MOST_FORKS = 1 << 14
"""How many blocks are remembered with their first continuation. The block that was continued longest ago is forgotten."""


class Home(NamedTuple):
    """See `Job.home` and `Job.beside`."""

    home: bytes = b""
    beside: bytes = b""


class PlacementHints:
    """All save jobs of one generation get the same home."""

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._next: dict[bytes, bytes] = {}

    def choose(self, names: Sequence[bytes], first: int) -> Home:
        """The home of a request with these blocks, whose first save has a block at the index `first`."""
        plan = self._plan
        width = plan.order.width
        start = first - first % width
        # Of the other groups the store has only a few blocks.
        own = [i for i in range(start, start + width) if plan.place(i)[0] is plan.steadiest][-1]
        if start == 0:
            return Home(names[own])
        before = names[own - width]
        continued = self._next[before] = self._next.pop(before, names[own])
        if len(self._next) > MOST_FORKS:
            del self._next[next(iter(self._next))]
        return Home(names[own], before if continued == names[own] else b"")

"""What the engines of a store know of each other's turns.

A *note* says one thing about a position of a conversation, and says it by its existence. It is an object without content in the
store's memory, and in each writable tier. Its key is made like a block's key, so a secret hides it, and it is evicted and
cleared like a block. A lost note costs room or a computation, and never gives wrong KV.
"""

import time
from collections.abc import Sequence
from itertools import repeat

from kvledger.errors import StoreError
from kvledger.keys import KeySpace, Note
from kvledger.labels import label_in
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.scheduler.conversations.turns import Turn
from kvledger.tiers.interface import Stored, Tier


class Notes:
    """Each method may raise StoreError and OSError. A note that is found counts as used."""

    def __init__(self, memory: StoreClient | None, tiers: Sequence[Tier], space: KeySpace) -> None:
        self._memory = memory
        self._tiers = tiers
        self._space = space

    def keys(self, note: Note, turn: Turn, positions: Sequence[int], epoch: str) -> list[str]:
        return self._space.note_keys(note, [turn.hash_at(position) for position in positions], epoch)

    def exist(self, keys: list[str]) -> list[bool]:
        answers = self._memory.exists(keys) if self._memory is not None and keys else [0] * len(keys)
        tiers = self._tiers_for(keys[0]) if keys else ()
        if not tiers and min(answers, default=0) < 0:
            raise StoreError("exists", min(answers), "old states keep their place in the store; check its master")
        below = [tier.touch_each(keys, repeat(time.time_ns())) for tier in tiers]
        return [answer == 1 or any(others) for answer, *others in zip(answers, *below, strict=True)]

    def write(self, key: str) -> bool:
        """Returns whether the note was there before. Of two engines that write at once, the store's master tells one so."""
        (was_there,) = self.exist([key])
        if self._memory is not None:
            was_there |= self._memory.put_empty(key) == Code.OBJECT_ALREADY_EXISTS
        for tier in self._tiers_for(key):
            tier.write_new([Stored(key, memoryview(b""), 0)])
        return was_there

    def _tiers_for(self, key: str) -> Sequence[Tier]:
        """A note holds no KV, but a conversation that stays in memory leaves no file at all."""
        return () if label_in(key).in_memory else self._tiers

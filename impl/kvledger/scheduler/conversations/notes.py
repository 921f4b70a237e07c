"""What the engines of a store know of each other's turns.

A *note* says one thing about a position of a conversation, and says it by its existence. It is an object without content in the
store's memory, and an empty file in the folder. Its key is made like a block's key, so a secret hides it, and it is evicted and
cleared like a block. A lost note costs room or a computation, and never gives wrong KV.
"""

from collections.abc import Sequence

from kvledger.disk.folder import Folder
from kvledger.errors import StoreError
from kvledger.keys import KeySpace, Note
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.scheduler.conversations.turns import Turn


class Notes:
    """Either tier may be None. Each method may raise StoreError and OSError. A note that is found counts as used."""

    def __init__(self, memory: StoreClient | None, folder: Folder | None, space: KeySpace) -> None:
        self._memory = memory
        self._folder = folder
        self._space = space

    def keys(self, note: Note, turn: Turn, positions: Sequence[int], epoch: str) -> list[str]:
        return self._space.note_keys(note, [turn.hash_at(position) for position in positions], epoch)

    def exist(self, keys: list[str]) -> list[bool]:
        answers = self._memory.exists(keys) if self._memory is not None and keys else [0] * len(keys)
        if self._folder is None and min(answers, default=0) < 0:
            raise StoreError("exists", min(answers), "old states keep their place in the store; check its master")
        in_folder = (
            [False] * len(keys) if self._folder is None else self._folder.distance.each(self._folder.touch, keys)
        )
        return [answer == 1 or has_file for answer, has_file in zip(answers, in_folder, strict=True)]

    def write(self, key: str) -> bool:
        """Returns whether the note was there before. Of two engines that write at once, the store's master tells one so."""
        (was_there,) = self.exist([key])
        if self._memory is not None:
            was_there |= self._memory.put_empty(key) == Code.OBJECT_ALREADY_EXISTS
        if self._folder is not None and not self._folder.has(key):
            self._folder.write(key, memoryview(b""), 0)
        return was_there

"""The saves that write-back has deferred: for each cached block, all that its save will need after the request has ended.

A note is only a promise, like vLLM's hash. The marks still give the verdict on the save. Spec: the model `WriteBack`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvledger.labels import Label
from kvledger.protocol.marks import Marks, Writer
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.placement_hints import Home

if TYPE_CHECKING:
    from kvledger.observe.events import Described


@dataclass(slots=True, eq=False)
class Origin:
    """What a deferred save needs to know of the admission that computed its blocks. It keeps no request alive."""

    writer: Writer
    home: Home
    label: Label
    events: "list[Described]" = field(default_factory=list)
    is_forgotten: bool = False
    """Whether `kvledger forget` has removed the customer since. Another thread sets this."""


class DeferredSaves:
    """Keeps a *note* for each block whose save is deferred: its name, its origin, and its hash in the local prefix cache.

    A note is valid only while the block keeps that hash. Each field has its own table, because a tuple for each block
    would start the garbage collector.
    """

    def __init__(self, blocks: Blocks, marks: Marks) -> None:
        self._blocks = blocks
        self._marks = marks
        self._origins: dict[int, Origin] = {}
        self._names: dict[int, bytes] = {}
        self._hashes: dict[int, object] = {}

    def note(self, block_id: int, name: bytes, origin: Origin) -> None:
        self._origins[block_id] = origin
        self._names[block_id] = name
        self._hashes[block_id] = self._blocks.cached_as(block_id)

    def origin(self, block_id: int) -> Origin | None:
        """None if the block has no note, has lost its hash, is of old weights, or is a forgotten customer's."""
        origin = self._origins.get(block_id)
        if origin is None or origin.is_forgotten or self._blocks.cached_as(block_id) != self._hashes[block_id]:
            return None
        return origin if self._marks.may_save(origin.writer) else None

    def origins(self) -> set[Origin]:
        """Any thread may call this."""
        return set(self._origins.copy().values())

    def lacks(self, block_id: int, name: bytes) -> bool:
        """Whether the block needs a new note. A block without a hash is reused at once, so a note would come too late."""
        has_note = self._names.get(block_id) == name and self.origin(block_id) is not None
        return not has_note and self._blocks.has_hash(block_id)

    def names(self, block_ids: Sequence[int]) -> list[bytes]:
        return [self._names[block_id] for block_id in block_ids]

    def drop(self, block_ids: Iterable[int]) -> int:
        """Returns how many of these blocks had a note."""
        noted = self._origins.keys() & block_ids
        for block_id in noted:
            del self._origins[block_id], self._names[block_id], self._hashes[block_id]
        return len(noted)

    def clear(self) -> int:
        return self.drop(list(self._origins))

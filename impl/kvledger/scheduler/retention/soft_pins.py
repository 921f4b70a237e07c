"""Counts the blocks that `"keep": true` has stored with a soft pin. A soft pin cannot be taken back, so it counts until it ends."""

from collections import OrderedDict
from collections.abc import Sequence

from kvledger.runtime.times import SOFT_PIN_S


class SoftPins:
    """No clock, thread or store."""

    def __init__(self) -> None:
        self._until: OrderedDict[tuple[str, bytes], float] = OrderedDict()  # the earliest end first

    def count(self, now: float) -> int:
        """How many blocks have a soft pin."""
        while self._until and next(iter(self._until.values())) <= now:
            self._until.popitem(last=False)
        return len(self._until)

    def add(self, names: Sequence[bytes], epoch: str, now: float, *, most: int) -> bool:
        """Count all these blocks, or none if more than `most` blocks would have a soft pin."""
        blocks = [(epoch, name) for name in names]
        if self.count(now) + sum(block not in self._until for block in blocks) > most:
            return False
        for block in blocks:
            self._until[block] = now + SOFT_PIN_S
            self._until.move_to_end(block)
        return True

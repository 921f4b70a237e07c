"""Counts the blocks that `"keep": true` has stored with a soft pin. A soft pin cannot be taken back, so it counts until it ends."""

from collections import OrderedDict
from collections.abc import Sequence

from kvledger.runtime.times import SOFT_PIN_S
from kvledger.scheduler.retention.shares import Shares


class SoftPins:
    """Adds each customer's soft pins to its amount in `kept`. No clock, thread or store.

    Pins that would have had to give way to another customer are *surplus*, and are left out of `kept`.
    """

    def __init__(self, kept: Shares) -> None:
        self._kept = kept
        self._until: OrderedDict[tuple[str, bytes], tuple[float, str]] = OrderedDict()  # the earliest end first
        self.pinned = Shares()
        self.surplus = Shares()

    def expire(self, now: float) -> None:
        while self._until and next(iter(self._until.values()))[0] <= now:
            _, (_, customer) = self._until.popitem(last=False)
            self.pinned.add(customer, -1)
            (self.surplus if self.surplus[customer] else self._kept).add(customer, -1)

    def new_among(self, names: Sequence[bytes], epoch: str) -> int:
        return len({name for name in names if (epoch, name) not in self._until})

    def add(self, customer: str, names: Sequence[bytes], epoch: str, now: float) -> None:
        before, end = len(self._until), (now + SOFT_PIN_S, customer)
        for name in names:
            self._until[epoch, name] = end
            self._until.move_to_end((epoch, name))
        for shares in (self.pinned, self._kept):
            shares.add(customer, len(self._until) - before)

    def make_surplus(self, customer: str, blocks: int) -> None:
        self._kept.add(customer, -blocks)
        self.surplus.add(customer, blocks)

"""Counts what each customer has of one limit, and finds the customer that has most."""

import heapq
import itertools

_Entry = tuple[int, int, str]
"""The negative amount, the number of its change, and the customer."""


class Shares:
    """No step takes longer than the logarithm of the number of customers, on average."""

    def __init__(self) -> None:
        self.total = 0
        self._current: dict[str, _Entry] = {}
        self._heap: list[_Entry] = []  # also has outdated entries
        self._changes = itertools.count()

    def __len__(self) -> int:
        """How many customers have something."""
        return len(self._current)

    def __getitem__(self, customer: str) -> int:
        return -self._current[customer][0] if customer in self._current else 0

    def add(self, customer: str, amount: int) -> None:
        """The amount may be negative."""
        if not amount:
            return
        self.total += amount
        if has := self[customer] + amount:
            entry = self._current[customer] = -has, next(self._changes), customer
            heapq.heappush(self._heap, entry)
        else:
            del self._current[customer]
        if len(self._heap) > 2 * len(self._current):
            self._heap = list(self._current.values())
            heapq.heapify(self._heap)

    def largest(self) -> str:
        """Of equal customers, the one that has had this amount for longest. Raises IndexError without a customer."""
        while self._current.get(self._heap[0][2]) is not self._heap[0]:
            heapq.heappop(self._heap)
        return self._heap[0][2]

    def second_amount(self) -> int:
        """What the largest of the other customers has."""
        if len(self) < 2:
            return 0
        self.largest()
        first = heapq.heappop(self._heap)
        amount = self[self.largest()]
        heapq.heappush(self._heap, first)
        return amount

"""Measures how many tokens were used since a prompt's last use. An LRU store keeps the prompt as long as they all fit."""

from array import array


class Distances:
    """Takes the requests in their order. A distance is too long rather than too short: it may count a shared prefix twice."""

    def __init__(self, requests: int) -> None:
        self._total = 0
        self._total_before = array("q", [0]) * (requests + 1)
        self._reused = array("q", [0]) * (requests + 1)
        """A Fenwick tree of the tokens that later requests have used again. It sums from a request to the last request."""

    def add(self, number: int, tokens: int, holder: int, reused: int) -> int:
        """The request begins with `reused` tokens of the request `holder`. Returns the distinct tokens from `holder` on."""
        self._total_before[number] = self._total
        self._total += tokens
        tree = self._reused
        index = holder
        while index:
            tree[index] += reused
            index &= index - 1
        distance = self._total - self._total_before[holder]
        index = holder
        while 0 < index < number:
            distance -= tree[index]
            index += index & -index
        return distance

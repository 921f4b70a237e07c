"""Blocks that some load is bringing: a second request for them waits until they are here, and shares them.

Core hashes the blocks of an asynchronous load when it has arrived, so a second request that loaded at once would move the
same bytes again, into other blocks. In the model an admission may be held back at any time; here it is for a bounded one.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Load:
    """What one request loads, and since when (s)."""

    names: Sequence[bytes]
    begun: float
    priority: int = 0


class LoadsInFlight:
    """The loads in flight. `bound_s`: the longest that a request is held back, however many loads it sees fail."""

    def __init__(self, bound_s: float) -> None:
        self._bound_s = bound_s
        self._loads: dict[str, Load] = {}
        self._loader: dict[bytes, str] = {}  # name of a block -> request that loads it
        self._held: dict[str, float] = {}  # request -> when it was held back first
        self._priorities = Counter[int]()

    def begin(self, request_id: str, names: Sequence[bytes], now: float, priority: int = 0) -> None:
        """The request loads these blocks."""
        self.end(request_id)
        self._loads[request_id] = Load(names, now, priority)
        self._priorities[priority] += 1
        self._loader.update(dict.fromkeys(names, request_id))

    def end(self, request_id: str) -> Load | None:
        """That load is over, or will bring nothing that anybody can share; None if there is none."""
        load = self._loads.pop(request_id, None)
        for name in load.names if load is not None else ():
            if self._loader.get(name) == request_id:  # after the bound somebody else may have begun to load it, too
                del self._loader[name]
        if load is not None:
            self._priorities -= Counter([load.priority])
        return load

    def most_urgent(self) -> float:
        """The priority of the most urgent request that loads. In vLLM, a lower number is more urgent."""
        return min(self._priorities, default=math.inf)

    def holds_back(self, request_id: str, name: bytes, now: float) -> bool:
        """Whether the request, which needs this block next, should wait for somebody else's load of it."""
        if name not in self._loader:
            return False
        return now - self._held.setdefault(request_id, now) < self._bound_s

    def forget(self, request_id: str) -> None:
        """The request is admitted, or over."""
        self._held.pop(request_id, None)

    def clear(self) -> None:
        """Cache reset: what these loads bring is of before, and nobody waits for it."""
        self._loads.clear()
        self._loader.clear()
        self._priorities.clear()

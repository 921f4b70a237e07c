"""Lets a request wait while another request loads the same blocks, so that the blocks are loaded only once.

vLLM puts loaded blocks into its own cache only when the load has ended. A second request that loaded at once would move the
same bytes into other blocks. The model allows an admission to wait at any time; here the wait has a limit.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LoadInFlight:
    """The names that one request loads, and the request's priority."""

    names: Sequence[bytes]
    priority: int


class LoadsInFlight:
    """Knows which request loads which block. A request waits at most `bound_s` in all, even if several loads fail."""

    def __init__(self, bound_s: float) -> None:
        self._bound_s = bound_s
        self._loads: dict[str, LoadInFlight] = {}
        self._loader: dict[bytes, str] = {}  # name of a block -> request that loads it
        self._held: dict[str, float] = {}  # request -> when it was held back first
        self._priorities = Counter[int]()

    def begin(self, request_id: str, names: Sequence[bytes], priority: int) -> None:
        """Note that the request begins to load these blocks."""
        self.end(request_id)
        self._loads[request_id] = LoadInFlight(names, priority)
        self._priorities[priority] += 1
        self._loader.update(dict.fromkeys(names, request_id))

    def end(self, request_id: str) -> None:
        """Stop others from waiting for this request's load, if it has a load."""
        if (load := self._loads.pop(request_id, None)) is None:
            return
        for name in load.names:
            if self._loader.get(name) == request_id:  # a request that waited for `bound_s` may load this block, too
                del self._loader[name]
        self._priorities -= Counter([load.priority])

    def most_urgent(self) -> float:
        """The priority of the most urgent request that loads. In vLLM, a lower number is more urgent."""
        return min(self._priorities, default=math.inf)

    def holds_back(self, request_id: str, name: bytes, now: float) -> bool:
        """Whether the request should wait, because another request is loading the block `name` that it needs next."""
        if name not in self._loader:
            return False
        return now - self._held.setdefault(request_id, now) < self._bound_s

    def forget(self, request_id: str) -> None:
        """Forget how long the request has waited, because it is admitted or has ended."""
        self._held.pop(request_id, None)

    def clear(self) -> None:
        """Forget all loads. After a cache reset they bring outdated KV, so no request should wait for them."""
        self._loads.clear()
        self._loader.clear()
        self._priorities.clear()

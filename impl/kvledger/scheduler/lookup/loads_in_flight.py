"""Lets a request wait while another request loads the same blocks, so that the blocks are loaded only once.

vLLM puts loaded blocks into its local prefix cache only when the load has ended. A second request that loaded at once would
move the same bytes into other blocks. The model allows an admission to wait at any time; here the wait has a limit.
"""

from collections.abc import Sequence

from kvledger.scheduler.lookup.hit_state import HitState, LoadInFlight


class LoadsInFlight:
    """Knows which request loads which block. A request waits at most `bound_s` in all, even if several loads fail."""

    def __init__(self, bound_s: float) -> None:
        self._bound_s = bound_s
        self._by_name: dict[bytes, LoadInFlight] = {}

    def begin(self, state: HitState, names: Sequence[bytes]) -> None:
        """Note that the request begins to load these blocks."""
        self.end(state)
        load = state.load_in_flight = LoadInFlight(names)
        self._by_name.update(dict.fromkeys(names, load))

    def end(self, state: HitState) -> None:
        """Stop others from waiting for this request's load, if it has a load."""
        load = state.load_in_flight
        state.load_in_flight = None
        if load is None:
            return
        for name in load.names:
            if self._by_name.get(name) is load:  # a request that waited for `bound_s` may load this block, too
                del self._by_name[name]

    def has(self, name: bytes) -> bool:
        return name in self._by_name

    def holds_back(self, state: HitState, name: bytes, now: float) -> bool:
        """Whether the request should wait, because another request is loading the block `name` that it needs next."""
        if name not in self._by_name:
            return False
        if state.held_since is None:
            state.held_since = now
        return now - state.held_since < self._bound_s

    def clear(self) -> None:
        """Forget all loads. After a cache reset they bring outdated KV, so no request should wait for them."""
        self._by_name.clear()

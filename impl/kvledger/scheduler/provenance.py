"""Keeps an engine from storing a cached block under a name that does not fit the block's content.

A draft model that reads ahead (EAGLE, MTP) caches KV that also depends on the tokens behind a block. In the store, these tokens
are part of the block's name. vLLM's own cache uses only the hash. So it may give request B a block that request A computed,
although the two prompts continue differently. That costs vLLM only some draft tokens. But if B stored the block under its own
name, every later hit would get wrong KV.

Spec: `WantOwnBytes` in the model `MCDraft`.
"""

from collections.abc import Callable, Sequence

from kvledger.protocol import NO_BLOCK


class BlockProvenance:
    """Remembers the name under which each block in vLLM's cache was computed or loaded.

    `cached_as(block_id)` returns vLLM's hash object of a block. vLLM makes a new object each time that it caches a block
    (contract G19). So a comparison with `is` shows whether the block was reused since.
    """

    def __init__(self, cached_as: Callable[[int], object | None]) -> None:
        self._cached_as = cached_as
        self._made: dict[int, tuple[object, bytes]] = {}
        self._first_own: dict[str, int] = {}

    def begin(self, request_id: str, first_own: int) -> None:
        """Note that the request itself computes or loads its blocks from `first_own` on. Only the first call counts."""
        self._first_own.setdefault(request_id, first_own)

    def note(self, request_id: str, table: Sequence[int], names: Sequence[bytes], first: int, last: int) -> None:
        """Remember the names of the blocks in `table[first:last]` that the request itself has computed or loaded."""
        first = max(first, self._first_own.get(request_id, last))
        for block_id, name in zip(table[first:last], names[first:last], strict=True):
            cached_as = self._cached_as(block_id)
            if block_id != NO_BLOCK and cached_as is not None:
                self._made[block_id] = cached_as, name

    def own_bytes(
        self, request_id: str, table: Sequence[int], names: Sequence[bytes], first: int, last: int
    ) -> Sequence[int]:
        """The request's table, with `NO_BLOCK` for each block in `table[first:last]` that may not fit its name."""
        own = min(last, self._first_own.get(request_id, last))
        if own <= first:
            return table
        hit = zip(table[first:own], names[first:own], strict=True)
        return [*table[:first], *(b if self._holds(b, name) else NO_BLOCK for b, name in hit), *table[own:]]

    def fits(self, request_id: str, index: int, block_id: int, name: bytes) -> bool:
        """`own_bytes` for the request's single block at `index`."""
        return index >= self._first_own.get(request_id, index + 1) or self._holds(block_id, name)

    def _holds(self, block_id: int, name: bytes) -> bool:
        cached_as, made_as = self._made.get(block_id, (None, b""))
        return cached_as is not None and cached_as is self._cached_as(block_id) and made_as == name

    def end(self, request_id: str) -> None:
        """Forget a request that has ended or was preempted."""
        self._first_own.pop(request_id, None)

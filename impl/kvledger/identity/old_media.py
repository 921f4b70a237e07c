"""Media that vLLM has encoded with old weights. vLLM keeps these outputs across an update, and no `cache_salt` separates them."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request


class OldMedia:
    """An item is old until it has left vLLM's encoder cache. `encoded` gives the identifiers in that cache."""

    def __init__(self, encoded: Callable[[], Collection[str]]) -> None:
        self.encoded = encoded
        self._old: set[str] = set()
        self._old_if_adapted: set[str] = set()

    def outdate(self) -> None:
        self._old = set(self.encoded())

    def outdate_adapters(self) -> None:
        """If an adapter applies to the encoder, vLLM puts the adapter and a colon before the item's hash.

        On vLLM 0.36, the hash itself has a colon. So only a request tells whether an identifier is more than the hash.
        """
        self._old_if_adapted.update(identifier for identifier in self.encoded() if ":" in identifier)

    def are_in(self, request: "Request") -> bool:
        if not (self._old or self._old_if_adapted) or not request.mm_features:
            return False
        self._old.intersection_update(self.encoded())
        self._old_if_adapted.intersection_update(self.encoded())
        return any(
            item.identifier in self._old
            or (item.identifier in self._old_if_adapted and item.identifier != item.mm_hash)
            for item in request.mm_features
        )

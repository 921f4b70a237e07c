"""Media that vLLM has encoded with old weights. vLLM keeps these outputs across an update, and no `cache_salt` separates them."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request


class OldMedia:
    """An item is old until it has left vLLM's encoder cache."""

    def __init__(self) -> None:
        self.encoded: Callable[[], Collection[str]] = tuple
        """The identifiers in that cache."""
        self._old: set[str] = set()

    def outdate(self) -> None:
        self._old = set(self.encoded())

    def outdate_adapters(self) -> None:
        """If an adapter applies to the encoder, vLLM puts the adapter and a colon before the item's hash."""
        self._old.update(identifier for identifier in self.encoded() if ":" in identifier)

    def are_in(self, request: "Request") -> bool:
        if not self._old or not request.mm_features:
            return False
        self._old.intersection_update(self.encoded())
        return any(item.identifier in self._old for item in request.mm_features)

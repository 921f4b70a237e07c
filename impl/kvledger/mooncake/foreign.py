"""Store clients that were written for an earlier `StoreClient`, and do not inherit from it."""

from types import MethodType
from typing import Any, cast

from kvledger.mooncake.client import StoreClient

_METHODS = frozenset(name for name in vars(StoreClient) if not name.startswith("_"))


class _WithDefaults:
    """Answers with the client's own attribute, or else with the body that `StoreClient` has for the method."""

    def __init__(self, client: object) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        if name in _METHODS and not hasattr(self._client, name):
            return MethodType(getattr(StoreClient, name), self)
        return getattr(self._client, name)


def completed(client: StoreClient) -> StoreClient:
    """The client with all methods of today's `StoreClient`."""
    return client if all(hasattr(client, name) for name in _METHODS) else cast("StoreClient", _WithDefaults(client))

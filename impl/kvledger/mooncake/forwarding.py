"""The base of store clients that wrap another client."""

import abc
from collections.abc import Callable, Sequence

from kvledger.mooncake.client import NOWHERE, Location, StoreClient
from kvledger.mooncake.codes import Code


class ForwardingClient(StoreClient):
    """Hands each call for keys to the client that `_reach` names. Without a client, the master counts as silent."""

    @abc.abstractmethod
    def _reach(self) -> StoreClient | None:
        """The client for the next call."""

    def _call(self, keys: list[str], call: Callable[[StoreClient], list[int]]) -> list[int]:
        client = self._reach()
        return [int(Code.RPC_FAIL)] * len(keys) if client is None else call(client)

    def exists(self, keys: list[str]) -> list[int]:
        return self._call(keys, lambda client: client.exists(keys))

    def probe(self, keys: list[str]) -> list[int]:
        return self._call(keys, lambda client: client.probe(keys))

    def on_disk(self, keys: list[str]) -> list[int]:
        return self._call(keys, lambda client: client.on_disk(keys))

    def locate(self, keys: list[str]) -> list[Location]:
        client = self._reach()
        return [NOWHERE] * len(keys) if client is None else client.locate(keys)

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        return self._call(keys, lambda client: client.put(keys, ptrs, sizes, keep=keep))

    def put_near(
        self, owners: Sequence[str], keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool
    ) -> list[int]:
        return self._call(keys, lambda client: client.put_near(owners, keys, ptrs, sizes, keep=keep))

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        return self._call(keys, lambda client: client.get(keys, ptrs, sizes))

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        return self._call(keys, lambda client: client.get_parts(keys, ptrs, sizes, offsets))

    def try_room(self, key: str, size: int) -> int:
        return self._call([key], lambda client: [client.try_room(key, size)])[0]

    def remove(self, keys: list[str]) -> list[int]:
        return self._call(keys, lambda client: client.remove(keys))

    def put_empty(self, key: str) -> int:
        return self._call([key], lambda client: [client.put_empty(key)])[0]

    def remove_matching(self, pattern: str, *, force: bool = False) -> int:
        return self._call([pattern], lambda client: [client.remove_matching(pattern, force=force)])[0]

    def remove_unused(self, keys: list[str]) -> list[int]:
        return self._call(keys, lambda client: client.remove_unused(keys))

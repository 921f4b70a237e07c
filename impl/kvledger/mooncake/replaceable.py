"""A Mooncake handle that comes late or is replaced, and the base of store clients with such a handle."""

import threading

from kvledger.faults import Faults
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.forwarding import ForwardingClient


class ReplaceableHandle:
    """Thread-safe. Whoever changes `_client` holds `_joining`. A new handle knows the memory before anybody uses it."""

    def __init__(self, client: StoreClient | None, name: str) -> None:
        self._client = client
        self._name = name
        self._faults = Faults(name)
        self._joining = threading.Lock()
        self._closed = threading.Event()
        self._memory: dict[int, int] = {}

    def _adopt(self, client: StoreClient) -> None:
        """Use a new handle. The handle is closed if it refuses the memory, or if `close` has not waited for it."""
        client.count_faults_in(self._faults)
        try:
            for address, size in self._memory.items():
                client.register(address, size)
        except BaseException:
            client.close(0.0)
            raise
        self._client = client
        if self._closed.is_set():
            client.close(0.0)

    def count_faults_in(self, faults: Faults) -> None:
        self._faults = faults
        if self._client is not None:
            self._client.count_faults_in(faults)

    def register(self, ptr: int, size: int) -> None:
        """See StoreClient. The next handle will know this memory, too."""
        with self._joining:
            if self._client is not None:
                self._client.register(ptr, size)
            self._memory[ptr] = size

    def unregister(self, ptr: int) -> None:
        with self._joining:
            self._memory.pop(ptr, None)
            if self._client is not None:
                self._client.unregister(ptr)

    def close(self, timeout_s: float) -> None:
        """See StoreClient. A thread that is joining a store meanwhile is waited for, at most as long."""
        self._closed.set()
        joined = self._joining.acquire(timeout=max(0.0, timeout_s))
        if self._client is not None:
            self._client.close(timeout_s)
        if joined:
            self._joining.release()


class ReplaceableClient(ReplaceableHandle, ForwardingClient):
    """`_reach` decides whether a call gets the handle."""

    def can_probe(self) -> bool:
        client = self._client
        return client is not None and client.can_probe()

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        client = self._reach()
        return int(Code.RPC_FAIL) if client is None else client.remove_by_prefix(prefix, force=force)

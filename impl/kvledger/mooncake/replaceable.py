"""The base of store clients whose Mooncake handle comes late, or is replaced."""

import threading

from kvledger.faults import Faults
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.forwarding import ForwardingClient


class ReplaceableClient(ForwardingClient):
    """Thread-safe. Whoever changes `_client` holds `_joining`, and registers the memory before anybody uses the handle."""

    def __init__(self, client: StoreClient | None, name: str) -> None:
        self._client = client
        self._name = name
        self._faults = Faults(name)
        self._joining = threading.Lock()
        self._closed = threading.Event()
        self._memory: dict[int, int] = {}

    def _with_memory(self, client: StoreClient) -> StoreClient:
        """Prepare a new handle. It is closed if that fails."""
        client.count_faults_in(self._faults)
        try:
            for address, size in self._memory.items():
                client.register(address, size)
        except BaseException:
            client.close(0.0)
            raise
        return client

    def count_faults_in(self, faults: Faults) -> None:
        self._faults = faults
        if self._client is not None:
            self._client.count_faults_in(faults)

    def can_probe(self) -> bool:
        client = self._client
        return client is not None and client.can_probe()

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        client = self._reach()
        return int(Code.RPC_FAIL) if client is None else client.remove_by_prefix(prefix, force=force)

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

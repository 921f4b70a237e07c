"""A target for `LMCacheMPConnector`, as vLLM takes it from LMCache 0.5.7.

A dictionary and threads take the place of LMCache's server, which reads and writes the ranks' KV memory itself.
The connector, its two adapters and its transfer context for a GPU are real.
"""

import importlib
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import torch

from kvledger_conformance import stream
from kvledger_conformance.connectors import V1, needs
from kvledger_conformance.testing import Setup, require, target

RELEASE = "0.5.7.post1"
needs.lmcache("lmcache.integration.vllm.mp_lookup_state", RELEASE)  # new in this release
needs.lmcache("lmcache.integration.vllm.lmcache_mp_connector", RELEASE)  # or else vLLM falls back to an older class


def _module(name: str) -> Any:
    return importlib.import_module(f"lmcache.{name}")


class Server:
    """The server's chunks, each of one block. It has no read locks, so a chunk may go between its lookup and its load."""

    def __init__(self, block_size: int) -> None:
        self.chunk = block_size
        self.objects: dict[tuple[str, int, bytes], list[Any]] = {}

    def _names(self, key: Any, rank: int) -> list[tuple[str, int, bytes]]:
        width = len(key.token_bytes) // key.num_tokens
        ends = range(key.start + self.chunk, key.end + 1, self.chunk)
        return [(key.cache_salt, rank, key.token_bytes[: end * width]) for end in ends]

    def store(self, key: Any, caches: list[Any], blocks: list[int]) -> bool:
        names = self._names(key, key.worker_id)
        if len(blocks) < len(names):
            return False
        copied = {name: [cache[block].clone() for cache in caches] for name, block in zip(names, blocks, strict=False)}
        self.objects.update(copied | self.objects)
        return True

    def retrieve(self, key: Any, caches: list[Any], blocks: list[int], skip: int) -> bool:
        found = [self.objects.get(name) for name in self._names(key, key.worker_id)]
        if len(blocks) < len(found) or any(layers is None for layers in found):
            return False
        for layers, block in list(zip(found, blocks, strict=False))[skip // self.chunk :]:
            for cache, layer in zip(caches, layers or (), strict=True):
                cache[block].copy_(layer)
        return True

    def lookup(self, key: Any) -> int:
        """The chunks of a prompt up to the first that a rank lacks. Those before `key.start` count as present."""
        chunks = zip(*(self._names(key, rank) for rank in range(key.world_size)), strict=True)
        present = [all(name in self.objects for name in names) for names in chunks]
        return int(min(key.start, key.end)) // self.chunk + [*present, False].index(False)


class Client:
    """Takes the place of a `RequestClient`. As in the server, one thread serves a rank's transfers, in order."""

    def __init__(self, server: Server, events: "Events") -> None:
        self._server, self._events = server, events
        self._thread = ThreadPoolExecutor(1, "lmcache-server")
        self._caches: list[Any] = []
        self._hits: dict[str, int] = {}

    def _answer(self, value: Any = None) -> Any:
        future = _module("v1.multiprocess.futures").MessagingFuture()
        future.set_result(value)
        return future

    def _serve(self, handler: Callable[[], Any]) -> Any:
        """The real server does not answer if its handler raises."""
        future = _module("v1.multiprocess.futures").MessagingFuture()
        self._thread.submit(lambda: future.set_result(handler()))
        return future

    def _transfer(self, behind: bytes, move: Callable[[], bool]) -> Any:
        def handle() -> tuple[bytes, bool]:
            self._events.exported.pop(behind).synchronize()
            try:
                return b"", move()
            except Exception:  # noqa: BLE001 - as the server does
                return b"", False

        return self._serve(handle)

    def register_kv_cache(self, _instance: int, caches: list[Any], *_: Any) -> Any:
        self._caches = caches
        return self._answer()

    def store(self, key: Any, _instance: int, blocks: list[list[int]], behind: bytes) -> Any:
        return self._transfer(behind, lambda: self._server.store(key, self._caches, blocks[0]))

    def retrieve(self, key: Any, _instance: int, blocks: list[list[int]], behind: bytes, skip: int) -> Any:
        return self._transfer(behind, lambda: self._server.retrieve(key, self._caches, blocks[0], skip))

    def lookup(self, key: Any, _ranks: int) -> Any:
        return self._serve(lambda: self._hits.update({key.request_id: self._server.lookup(key)}))

    def query_prefetch_status(self, request: str) -> Any:
        return self._answer(self._hits.pop(request, 0))

    def clear(self, **_: bool) -> Any:
        self._server.objects.clear()
        return self._answer()

    def negotiate_chunk_size(self, _alignment: int) -> Any:
        return self._answer(self._server.chunk)

    def get_experimental(self) -> Any:
        return self._answer([])

    def ping(self, *_: Any) -> Any:
        return self._answer(True)

    free_lookup_locks = end_session = report_block_allocation = unregister_kv_cache = ping

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)


class Events:
    """Takes the place of CUDA's events between processes."""

    def __init__(self) -> None:
        self.exported: dict[bytes, stream.Event] = {}

    def check_event_support(self, _device: Any) -> None:
        """The suite has events."""

    def create_event(self, _device: Any) -> stream.Event:
        return stream.Event()

    def record_event(self, event: stream.Event, _stream: Any) -> None:
        event.record()

    def export_event(self, event: stream.Event, _device: Any) -> bytes:
        handle = uuid.uuid4().bytes
        self.exported[handle] = event
        return handle


@target(f"{V1}.lmcache_mp_connector:LMCacheMPConnector")
def lmcache_mp(setup: Setup) -> dict[str, Any]:
    require(not setup.shape.windows, "the stand-in for LMCache's server has no windows and no recurrent state")
    server, events = Server(setup.shape.block_size), Events()
    adapter = _module("integration.vllm.vllm_multi_process_adapter")
    transfer = _module("v1.multiprocess.transfer_context.worker_transfer")
    setup.patch(adapter.RequestClientFactory, "create", lambda *_, **__: Client(server, events))
    setup.patch(adapter, "torch_dev", SimpleNamespace(synchronize=lambda: torch.cuda.synchronize()))  # noqa: PLW0108
    setup.patch(transfer, "wrap_kv_caches", lambda caches: list(caches.values()))
    setup.patch(transfer, "get_event_ipc_backend", lambda _device: events)
    setup.intercept(Server, "store", "put", failure=False)
    setup.intercept(Server, "retrieve", "get", failure=False)
    setup.intercept(Server, "lookup", "exists", failure=0)
    setup.environment(LMCACHE_DISABLE_BANNER="1")
    setup.lose = server.objects.clear
    return {"lmcache.mp.mp_transfer_mode": "lmcache_driven"}  # the default on a GPU

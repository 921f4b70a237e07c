"""A target for vLLM's `HF3FSKVConnector`, without its copy kernel and its HTTP calls."""

import errno
import importlib
from typing import Any
from unittest import mock

from kvledger_conformance.connectors import V1
from kvledger_conformance.testing import Setup, target


def _stop_hf3fs(engine: Any) -> None:
    """Its own `close` waits a second for each thread."""
    for manager in (rank.connector._async_manager for rank in engine.ranks):  # noqa: SLF001
        manager._stop_event.set()  # noqa: SLF001
        manager._io_executor.shutdown(wait=False)  # noqa: SLF001


@target(f"{V1}.hf3fs.hf3fs_connector:HF3FSKVConnector", close=_stop_hf3fs)
def hf3fs(setup: Setup) -> dict[str, Any]:
    """Without the package hf3fs_fuse, the connector uses its own mock client, which writes a file."""
    module = importlib.import_module(f"{V1}.hf3fs.hf3fs_connector")
    server = importlib.import_module(f"{V1}.hf3fs.hf3fs_metadata_server").GlobalMetadataState()
    client = mock.Mock(wraps=server)  # its metadata server, without HTTP
    client.initialize = lambda rank, pages=0, **_: pages and server.initialize_rank(rank, pages)
    client.allocate_pages_for_keys = lambda *keys: list(server.allocate_pages_for_keys(*keys).items())

    def copy(connector: Any, blocks: list[int], buffers: Any, direction: str) -> None:
        for block, buffer in zip(blocks, buffers, strict=False):
            for row, cache in zip(buffer, connector._kv_caches.values(), strict=True):  # noqa: SLF001
                row.copy_(cache[block]) if direction == "gather" else cache[block].copy_(row)

    setup.patch(module.HF3FSKVConnector, "_gather_or_scatter_kv_caches", copy)
    setup.patch(module, "Hf3fsMetadataClient", lambda *_, **__: client)
    for name in {"signal", "atexit"} & vars(module).keys():  # it would take Ctrl-C from the process
        setup.patch(module, name, mock.Mock())
    setup.intercept(module.Hf3fsClient, "batch_write", "put", failure=-errno.EIO, per_key=True)
    setup.intercept(module.Hf3fsClient, "batch_read", "get", failure=-errno.EIO, per_key=True)
    setup.intercept(client, "batch_key_exists", "exists", failure=RuntimeError("Failed to connect to metadata server"))
    setup.lose = server.key_metadata.clear
    return {"hf3fs_storage_path": str(setup.folder), "hf3fs_file_size": 1 << 23, "hf3fs_client_numjobs": 2}

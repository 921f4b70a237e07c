"""Targets for connectors that come with vLLM. From this folder: `kvledger-conformance --target vllm_connectors:hf3fs`.

Each target gives its connector an empty store, and torch in place of a GPU kernel. All else is the connector's own code.
"""

import importlib
import shutil
from typing import Any
from unittest import mock

import safetensors.torch  # noqa: F401 - ExampleConnector uses it, and leaves the import to the model's loader

from kvledger_conformance.testing import Setup, target

V1 = "vllm.distributed.kv_transfer.kv_connector.v1"


@target(f"{V1}.example_connector:ExampleConnector")
def example(setup: Setup) -> dict[str, Any]:
    setup.lose = lambda: shutil.rmtree(setup.folder)
    return {"shared_storage_path": str(setup.folder)}


@target(f"{V1}.simple_cpu_offload_connector:SimpleCPUOffloadConnector")
def simple_cpu(setup: Setup) -> dict[str, Any]:
    from vllm.v1.simple_kv_offload import copy_backend

    def copy_blocks(sources: list[int], places: list[int], memory: Any, *_: Any, **__: Any) -> None:
        for source, destination in zip(*(side.values() for side in memory), strict=True):
            destination[places] = source[sources]

    class Backend(copy_backend.DmaCopyBackend):
        def __init__(self) -> None:
            super().__init__()
            setup.at_end(self.shutdown)  # the connector leaves this thread running

    setup.patch(copy_backend, "build_params", lambda source, destination, *_, **__: (source, destination))
    setup.patch(copy_backend, "copy_blocks", copy_blocks)
    setup.patch(importlib.import_module("vllm.v1.simple_kv_offload.worker"), "DmaCopyBackend", Backend)
    return {"cpu_bytes_to_use": 1 << 16}


@target(f"{V1}.multi_connector:MultiConnector")
def multi(setup: Setup) -> dict[str, Any]:
    """Two `SimpleCPUOffloadConnector`s."""
    child = {"kv_connector": simple_cpu.class_name, "kv_role": setup.shape.role}
    return {"connectors": [child | {"kv_connector_extra_config": simple_cpu.prepare(setup)}] * 2}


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
    setup.lose = server.key_metadata.clear
    return {"hf3fs_storage_path": str(setup.folder), "hf3fs_file_size": 1 << 23, "hf3fs_client_numjobs": 2}

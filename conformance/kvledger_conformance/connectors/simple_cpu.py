"""A target for vLLM's `SimpleCPUOffloadConnector`. torch takes the place of its copy kernel."""

import importlib
from typing import Any

from kvledger_conformance.connectors import V1
from kvledger_conformance.testing import Setup, target


@target(f"{V1}.simple_cpu_offload_connector:SimpleCPUOffloadConnector")
def simple_cpu(setup: Setup) -> dict[str, Any]:
    from vllm.v1.simple_kv_offload import copy_backend

    def copy_blocks(sources: list[int], places: list[int], memory: Any, *_: Any, **__: Any) -> None:
        for source, destination in zip(*(side.values() for side in memory), strict=True):
            destination[places] = source[sources]

    class Backend(copy_backend.DmaCopyBackend):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            setup.at_end(self.shutdown)  # the connector leaves this thread running

    setup.patch(copy_backend, "build_params", lambda source, destination, *_, **__: (source, destination))
    setup.patch(copy_backend, "copy_blocks", copy_blocks)
    setup.patch(importlib.import_module("vllm.v1.simple_kv_offload.worker"), "DmaCopyBackend", Backend)
    return {"cpu_bytes_to_use": 1 << 16}

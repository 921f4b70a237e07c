"""A target for LMCache in the engine's own process, with its cache in CPU memory and LMCache's own connector class."""

import functools
import importlib
import importlib.util
from types import SimpleNamespace
from typing import Any

from kvledger_conformance.connectors import needs
from kvledger_conformance.testing import Setup, require, target

CONNECTOR = needs.lmcache("lmcache.integration.vllm.lmcache_connector_v1", "0.5.7.post1")
PACKAGE = "lmcache.inprocess.v1" if importlib.util.find_spec("lmcache.inprocess") else "lmcache.v1"
"""Release 0.5.7 has moved the modules."""


def _module(name: str) -> Any:
    return importlib.import_module(f"{PACKAGE}.{name}")


def _copy(objects: Any, starts: Any, ends: Any, *, kvcaches: Any, slot_mapping: Any, load: bool, **_: Any) -> None:
    for one, start, end in zip(objects, starts, ends, strict=True):
        for layer, cache in enumerate(kvcaches):
            _blocks, heads, block_size, content = cache.shape
            slots = slot_mapping[start:end]
            tokens = (slots // block_size, slice(None), slots % block_size)
            host = one.tensor[:, layer, :, : heads * content // 2].transpose(0, 1)  # tokens, keys or values, floats
            if load:
                cache[tokens] = host.reshape(-1, heads, content)
            else:
                host.copy_(cache[tokens].reshape(host.shape))


def _kernel(_config: Any, metadata: Any, *_: Any, **__: Any) -> Any:
    made = _module("gpu_connector").MockGPUConnector(metadata.kv_shape)
    made.batched_from_gpu = functools.partial(_copy, load=False)
    made.batched_to_gpu = functools.partial(_copy, load=True)
    return made


def _broadcast(value: Any, *_: Any, **__: Any) -> Any:
    return value


def prepare(setup: Setup, connector: type) -> dict[str, Any]:
    """Give a connector class on LMCache an empty cache, and torch in place of its copy kernel."""
    require(setup.shape.ranks == 1, "LMCache has one engine in a process, and the suite's ranks share a process")
    engines, groups = (
        _module("cache_engine").LMCacheEngineBuilder,
        importlib.import_module("vllm.distributed.parallel_state"),
    )
    cache = _module("storage_backend.local_cpu_backend").LocalCPUBackend
    alone = SimpleNamespace(rank_in_group=0, world_size=1, broadcast=_broadcast, broadcast_object=_broadcast)
    setup.patch(_module("gpu_connector"), "CreateGPUConnector", _kernel)
    setup.patch(groups, "get_tp_group", lambda: alone)
    setup.patch(connector, "shutdown", lambda _: None)  # closing its sockets may abort the process
    # These calls fail as those of LMCache's disk and remote backends do, which have the same interface.
    setup.intercept(cache, "batched_submit_put_task", "put", failure=None)
    setup.intercept(cache, "batched_get_blocking", "get", failure=None, per_key=True)
    setup.intercept(cache, "batched_contains", "exists", failure=0)
    setup.at_end(lambda: engines.destroy("vllm-instance"))
    setup.environment(
        LMCACHE_CHUNK_SIZE=str(setup.shape.block_size),
        LMCACHE_MAX_LOCAL_CPU_SIZE="0.01",
        LMCACHE_DISABLE_BANNER="1",
        VLLM_RPC_BASE_PATH=str(setup.folder),
    )
    return {}


@target(f"{CONNECTOR.__name__}:LMCacheConnectorV1Dynamic")
def in_memory(setup: Setup) -> dict[str, Any]:
    return prepare(setup, CONNECTOR.LMCacheConnectorV1Dynamic)

"""A target for LMCache 0.5.7, in CPU memory."""

import importlib
import os
from functools import partial
from typing import Any
from unittest import mock

from kvledger_conformance.testing import Setup, require, target

os.environ["LMCACHE_TRACK_USAGE"] = "false"  # before its first import


@target("lmcache.integration.vllm.lmcache_connector_v1:LMCacheConnectorV1Dynamic")
def in_memory(setup: Setup) -> dict[str, Any]:
    require(setup.shape.ranks == 1, "LMCache has one engine in a process, and the suite's ranks share a process")
    kernels, engines = (
        importlib.import_module(f"lmcache.inprocess.v1.{name}") for name in ("gpu_connector", "cache_engine")
    )
    module, groups = map(importlib.import_module, (in_memory.module, "vllm.distributed.parallel_state"))

    def copy(objects: Any, starts: Any, ends: Any, *, kvcaches: Any, slot_mapping: Any, load: bool, **_: Any) -> None:
        for one, start, end in zip(objects, starts, ends, strict=True):
            for layer, cache in enumerate(kvcaches):
                host, tokens, slots = one.tensor[0, layer, :, :2], cache.view(-1, 2), slot_mapping[start:end]
                tokens.index_copy_(0, slots, host) if load else host.copy_(tokens[slots])

    def kernel(_config: Any, metadata: Any, *_: Any, **__: Any) -> Any:
        made = kernels.MockGPUConnector(metadata.kv_shape)
        made.batched_from_gpu, made.batched_to_gpu = partial(copy, load=False), partial(copy, load=True)
        return made

    setup.patch(kernels, "CreateGPUConnector", kernel)
    setup.patch(groups, "get_tp_group", lambda: mock.Mock(rank_in_group=0, world_size=1))
    setup.patch(
        module.LMCacheConnectorV1Dynamic, "shutdown", lambda _: None
    )  # closing its sockets may abort the process
    setup.at_end(lambda: engines.LMCacheEngineBuilder.destroy("vllm-instance"))
    setup.environment(LMCACHE_CHUNK_SIZE="4", LMCACHE_MAX_LOCAL_CPU_SIZE="0.01", VLLM_RPC_BASE_PATH=str(setup.folder))
    return {}

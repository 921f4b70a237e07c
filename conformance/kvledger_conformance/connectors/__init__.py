"""The targets that come with the suite, one module for each connector.

A target gives its connector an empty store, and replaces GPU kernels, native libraries and servers. All else is the
connector's own code. A module whose connector cannot run here raises `UsageError` when it is imported.
"""

V1 = "vllm.distributed.kv_transfer.kv_connector.v1"
"""The package of vLLM's connectors."""

SHIPPED: dict[str, str] = {
    "example": f"{__name__}.example:example",
    "files": f"{__name__}.files:files",
    "hf3fs": f"{__name__}.hf3fs:hf3fs",
    "kvledger-nixl": f"{__name__}.nixl:kvledger_nixl",
    "lmcache": f"{__name__}.lmcache:in_memory",
    "lmcache-mp": f"{__name__}.lmcache_mp:lmcache_mp",
    "lmcache-v1": f"{__name__}.lmcache_v1:lmcache_v1",
    "mooncake-pair": f"{__name__}.mooncake_pair:mooncake_pair",
    "mooncake-pull": f"{__name__}.mooncake_pair:mooncake_pull",
    "multi": f"{__name__}.multi:multi",
    "naive": f"{__name__}.naive:naive",
    "nixl": f"{__name__}.nixl:nixl",
    "nixl-push": f"{__name__}.nixl:nixl_push",
    "offloading-tiers": f"{__name__}.offloading_tiers:offloading_tiers",
    "simple-cpu": f"{__name__}.simple_cpu:simple_cpu",
    "umbp": f"{__name__}.umbp:umbp",
}
"""For each name that `--target` takes, where its `Target` is: MODULE:ATTRIBUTE."""

NOT_TESTED: dict[str, str] = {
    "DecodeBenchConnector": "fills blocks with dummy values for benchmarks, and stores nothing",
    "ExampleHiddenStatesConnector": "writes hidden states to files, and never loads KV",
    "FlexKVConnectorV1": "needs FlexKV, which is not on PyPI; its source of August 2026 does not start on vLLM 0.32 or 0.36",
    "HiSparseConnector": "moves the KV of running requests for sparse attention, and never offers a hit",
    "MoRIIOConnector": "needs AMD's MoRI library, for which the suite has no stand-in",
    "NixlPullConnector": "is the class that NixlConnector names",
    "PrefillBenchConnector": "fills blocks with dummy values for benchmarks, and stores nothing",
}
"""For each class in vLLM's factory that has no target, the reason."""

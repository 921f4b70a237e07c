"""The targets that come with the suite, one module for each connector.

A target gives its connector an empty store, and replaces GPU kernels, native libraries and servers. All else is the
connector's own code. A module whose connector cannot run here raises `UsageError` when it is imported.
"""

V1 = "vllm.distributed.kv_transfer.kv_connector.v1"
"""The package of vLLM's connectors."""

SHIPPED: dict[str, str] = {
    "example": f"{__name__}.example:example",
    "hf3fs": f"{__name__}.hf3fs:hf3fs",
    "lmcache": f"{__name__}.lmcache:in_memory",
    "multi": f"{__name__}.multi:multi",
    "naive": f"{__name__}.naive:naive",
    "simple-cpu": f"{__name__}.simple_cpu:simple_cpu",
}
"""For each name that `--target` takes, where its `Target` is: MODULE:ATTRIBUTE."""

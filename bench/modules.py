"""Which module runs each benchmark. That module's docstring describes the method."""

APART = {
    "node": "bench.node.runs",
    "busy_gpu": "bench.busy_gpu.runs",
    "overtaken": "bench.peers.overtaken",
    "idle_hit": "bench.peers.idle_hit",
    "disk_hit": "bench.folder.hits",
    "replay": "bench.replay.runs",
    "fleets": "bench.fleets.runs",
    "folder": "bench.folder.runs",
    "eviction": "bench.eviction",
    "fair_disk": "bench.fair_disk",
    "record": "bench.record",
    "explain": "bench.explain",
    "forget": "bench.forget",
    "encryption": "bench.encryption",
    "compression": "bench.compression",
    "weights": "bench.weights",
    "identity": "bench.identity",
    "peers": "bench.peers.runs",
}
"""These benchmarks run only if they are named, and alone. Each has this module, and its own subfolder for results."""


def module_of(benchmark: str) -> str:
    return APART.get(benchmark, f"bench.{benchmark}")

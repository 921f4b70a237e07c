"""The sides that `--sides` can choose, and the titles of their columns."""

from collections.abc import Iterable

from bench.harness import IN_TREE, KVLEDGER, OFFLOADING, Options

BASELINE = "baseline"
"""The last release, or the commit of `--against`."""
BASELINE_COMMIT = "71efb5e8"
UNENCRYPTED = "unencrypted"
LIMITED = "limited"
OWN_CACHE = "own_cache"
NO_READS = "no_reads"
WRITE_BACK = "write_back"
SSD_TIER = "ssd_tier"
TITLES = {
    KVLEDGER: "kvledger",
    UNENCRYPTED: "without encryption",
    LIMITED: "with --max-num-inflight-kv-loads",
    BASELINE: "0.9.0",
    IN_TREE: "in-tree",
    OFFLOADING: "vLLM's offloading",
    OWN_CACHE: "vLLM's own cache",
    NO_READS: "all hits in memory",
    WRITE_BACK: "with write-back",
    SSD_TIER: "Mooncake's SSD tier",
}
SIMULATED_GPU = (KVLEDGER, LIMITED, BASELINE, IN_TREE, OFFLOADING, OWN_CACHE, NO_READS, WRITE_BACK)
REAL_ENGINES = (KVLEDGER, UNENCRYPTED, BASELINE, IN_TREE, OFFLOADING)
REAL_DISK = (KVLEDGER, OFFLOADING, SSD_TIER)


def titles(options: Options) -> dict[str, str]:
    return TITLES | {BASELINE: options.against or TITLES[BASELINE]}


def order_of_round(sides: Iterable[str], number: int) -> list[str]:
    """Each round begins with another side."""
    names = list(sides)
    first = number % len(names)
    return names[first:] + names[:first]

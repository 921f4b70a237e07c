"""Every metric of kvledger: its name, its labels, and what it says. Pure: whoever counts and whoever exports read it.

Names begin with `vllm:`, because vLLM takes exactly those out of its registry when an engine is built again in the same
process (contract O-02). A label is one of a few words, a rank or the engine's store, never a request or a key.
"""

import enum
from dataclasses import dataclass

PREFIX = "vllm:kvledger_"
SEPARATOR = "\t"

SCHEDULER = "scheduler"
"""What the label `rank` says of the scheduler's process, which looks up and is no rank."""

LOCAL_PREFIX_CACHE, MEMORY, DISK, UNKNOWN_TIER = "own_cache", "store_memory", "store_disk", "store_unknown"
"""Values of the label `source`."""


class Type(enum.Enum):
    """How values of one series are put together."""

    GAUGE = "gauge"  # the last one counts
    COUNTER = "counter"  # added up
    HISTOGRAM = "histogram"  # each is an observation


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric; `name` without `PREFIX`."""

    type: Type
    name: str
    help: str
    labels: tuple[str, ...] = ()

    @property
    def full_name(self) -> str:
        """As Prometheus knows it."""
        return PREFIX + self.name

    def series(self, *values: str) -> str:
        """The series with these label values, as it travels from where it is counted to where it is exported."""
        return SEPARATOR.join((self.name, *values))


SECONDS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0)
"""Upper bounds of every histogram's buckets: from a lookup in memory to what Mooncake itself gives up after."""

METRICS: dict[str, Metric] = {}
"""All of them by name."""


def _metric(kind: Type, name: str, text: str, *labels: str) -> Metric:
    METRICS[name] = metric = Metric(kind, name, text, labels)
    return metric


# -- scheduler side: what the engine holds and waits for -------------------------

STATE = _metric(
    Type.GAUGE,
    "state",
    "1 for the state of the engine's cache: ok, limited, broken or off. Each present cause has its own series",
    "state",
    "cause",
)
INFO = _metric(
    Type.GAUGE,
    "info",
    "Always 1. Engines on one store share the cache if they have the same key_prefix, hash_seed and secret. Secrets "
    "are shown as fingerprints, and secret is empty if the engine saves KV unencrypted. Engines with the same "
    "sharing_group would share the cache if they had the same secret",
    "namespace",
    "version",
    "hash_seed",
    "key_prefix",
    "secret",
    "old_secret",
    "sharing_group",
)
ISOLATED = _metric(
    Type.GAUGE, "alone", "1 while the engine is isolated and shares no KV with other engines. Its log says why"
)
PINNED = _metric(Type.GAUGE, "pinned_blocks", "KV blocks that vLLM cannot reuse until saves have copied them")
PINNED_LIMIT = _metric(Type.GAUGE, "pinned_blocks_limit", "Maximum number of KV blocks that saves may pin")
OPEN_JOBS = _metric(Type.GAUGE, "open_jobs", "Saves (kind store) and loads (kind load) in flight", "kind")
OLDEST_JOB = _metric(
    Type.GAUGE, "oldest_job_age_seconds", "Age of the oldest save or load in flight, or 0 if there is none", "kind"
)
RETRY = _metric(Type.GAUGE, "retry_blocks", "KV blocks whose save will be retried")
MUTED = _metric(
    Type.GAUGE,
    "muted",
    "1 while the engine has stopped saving because the local prefix cache may hold wrong KV",
)
JOBS = _metric(
    Type.COUNTER, "jobs_total", "Finished saves and loads, by the worst result on any rank", "kind", "result"
)
JOB_TIME = _metric(
    Type.HISTOGRAM, "job_seconds", "Time from the start of a save or load until its last rank has finished", "kind"
)
DECLINED = _metric(Type.COUNTER, "declined_total", "Blocks whose save was skipped or deferred", "reason")
WRITE_BACK = _metric(
    Type.COUNTER,
    "write_back_blocks_total",
    "Blocks that write-back deferred, by outcome: saved, lost (evicted before a save succeeded), or cleared (by a "
    "cache reset, a sleep, new weights or max_age_s)",
    "result",
)
LEASE_CALLS = _metric(
    Type.COUNTER, "lease_calls_total", "Calls to the master that protect kept prefixes from eviction", "rank"
)
LOOKUPS = _metric(
    Type.COUNTER, "lookups_total", "Lookups by result. Any result other than answered counts as a miss", "result"
)
UPGRADE_BLOCKS = _metric(
    Type.COUNTER,
    "upgrade_blocks_total",
    "Blocks loaded from the old or the new store while you are replacing a store",
    "source",
)
FORMAT_1_BLOCKS = _metric(
    Type.COUNTER, "old_format_blocks_total", "Loaded blocks in format 1, which kvledger cannot verify"
)
OLD_SECRET_BLOCKS = _metric(
    Type.COUNTER,
    "old_secret_blocks_total",
    "Loaded blocks that could be decrypted only with the old secret of a rotation",
)
LOOKUP_TIME = _metric(Type.HISTOGRAM, "lookup_seconds", "Latency of lookups, including those that timed out")
LOOKUP_TOKENS = _metric(
    Type.COUNTER,
    "lookup_tokens_total",
    "Tokens looked up, by result: hit, declined (stored, but recomputed), miss or no_answer. The fraction with result "
    "hit is the store's hit rate",
    "result",
)
HITS_DECLINED = _metric(
    Type.COUNTER, "hits_declined_total", "Requests that recomputed blocks even though the store had them"
)
HIT_TOKENS = _metric(
    Type.COUNTER,
    "hit_tokens_total",
    "Tokens that skipped prefill, by source: own_cache (the local prefix cache), store_memory, store_disk or "
    "store_unknown",
    "source",
)
OTHER_CONNECTOR_TOKENS = _metric(
    Type.COUNTER,
    "other_connector_tokens_total",
    "Prompt tokens that another connector under MultiConnector began to deliver. vLLM counts them as cached, although "
    "a prefill engine may just have computed them",
)
COMPUTE_SAVED = _metric(
    Type.COUNTER,
    "compute_saved_seconds_total",
    "Estimated prefill time saved by hits from the store",
)
SUPERSEDED = _metric(
    Type.COUNTER,
    "superseded_objects_total",
    "Objects with a conversation's superseded Mamba states or sliding windows that were removed from memory or marked "
    "for early eviction from the disk tier",
    "tier",
)

# -- the whole store, or a tenant's quota: each of its engines reports the same figures --

STORE_USED = _metric(
    Type.GAUGE,
    "store_used_bytes",
    "Bytes in use in the store's memory or disk tier. Under a quota, the memory is the tenant's own",
    "store",
    "tier",
)
STORE_CAPACITY = _metric(
    Type.GAUGE,
    "store_capacity_bytes",
    "Capacity of the store's memory or disk tier in bytes, or the tenant's quota of memory",
    "store",
    "tier",
)
STORE_EVICTS = _metric(
    Type.GAUGE,
    "store_evicted_bytes_per_second",
    "Rate of eviction from the store's memory, or from the tenant's quota, over the last minute",
    "store",
)
DISK_EVICTED_AGE = _metric(
    Type.GAUGE,
    "disk_evicted_age_seconds",
    "How long the file that the disk tier's LRU evicted last had gone unused, ignoring superseded states. Absent "
    "until the first eviction",
    "store",
)
DISK_WRITES = _metric(
    Type.GAUGE,
    "disk_written_bytes_per_day",
    "Rate at which all engines write to the disk tier, over the last day or since this engine started",
    "store",
)
STORE_READ_AT = _metric(
    Type.GAUGE,
    "store_read_timestamp_seconds",
    "When the engine last read the store's statistics from the master",
    "store",
)

# -- ranks: what goes to the store and comes back ---------------------------------

RANK_JOBS = _metric(
    Type.GAUGE,
    "rank_jobs",
    "Jobs on a rank, by state: queued, running, copied (the blocks are free again) or quarantined",
    "rank",
    "kind",
    "state",
)
QUARANTINED = _metric(
    Type.GAUGE,
    "quarantined_blocks",
    "Blocks that stay reserved because a failed transfer may still access their memory",
    "rank",
    "memory",
)
CALL_TIME = _metric(Type.HISTOGRAM, "store_call_seconds", "Latency of calls to the store", "rank", "operation")
OBJECTS = _metric(
    Type.COUNTER, "objects_total", "Objects in calls to the store, by result code", "rank", "operation", "code"
)
BYTES = _metric(Type.COUNTER, "bytes_total", "Bytes saved or loaded", "rank", "operation")
SAVED_BYTES = _metric(
    Type.COUNTER,
    "saved_bytes_total",
    "Bytes saved, by content: attention (full attention) or state (Mamba states and sliding windows)",
    "rank",
    "content",
)
LOADS = ("get", "read_file")
"""The operations that load KV: from the store, and from the disk tier."""
SHARED_BYTES = _metric(
    Type.COUNTER,
    "shared_memory_bytes_total",
    "Bytes saved or loaded through shared memory",
    "rank",
    "operation",
)

# -- both ---------------------------------------------------------------------------

LANE_UP = _metric(
    Type.GAUGE,
    "lane_up",
    "1 while this thread for saves, loads or lookups is working. While it is 0, its jobs are dropped",
    "rank",
    "lane",
)
BREAKER_OPEN = _metric(
    Type.GAUGE,
    "breaker_open",
    "1 while the circuit breaker is open, so that the engine treats the store or the tier as unavailable for these calls",
    "rank",
    "breaker",
)
STORE_JOINED = _metric(
    Type.GAUGE, "store_joined", "0 if the engine started without its store and has not joined it yet", "rank"
)
FAULTS = _metric(
    Type.COUNTER,
    "faults_total",
    "Faults (errors that the engine survives), by the first words of their log line",
    "rank",
    "fault",
)

"""Declares every setting of kvledger. `declaration.py` explains the parts of a declaration, and `loading.py` reads the values.

Units: `_bytes` and sizes are bytes, `_s` seconds, `_ms` milliseconds. In sizes KB, MB, GB, TB mean powers of 1024, as
in vLLM's in-tree Mooncake store connector, and so do KiB, MiB, GiB, TiB.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from kvledger.errors import ConfigError, without_password
from kvledger.settings import config_values
from kvledger.settings.declaration import Declaration, Group, Hits, SkippedUnless, declarations_of, setting
from kvledger.settings.secret_text import shown_path

EXTRA_CONFIG = "kv_connector_extra_config"
FROM_FILE, FROM_VARIABLE = "file ", "environment variable "
SECRET_SETTINGS = ("store_secret", "secret_file")
"""These take the path of a secret's file. Somebody may give the secret itself, so their values are shown with care."""

# The transports that some build of Mooncake's store has; the installed one is asked at start. Not among them: rpc_only,
# which moves no bytes.
PROTOCOLS: tuple[str, ...] = ("tcp", "rdma", "efa", "nvlink", "nvlink_intra", "barex", "ascend", "ub", "ubshmem")
PROTOCOLS += ("hip", "musa", "maca", "cxl", "cxi", "nvmeof", "sunrise_link")


_MIB = 1024**2
_GIB = 1024**3
FIRST_AUTO_SIZE = _GIB
"""The local store starts before the engine knows its cache, and cannot shrink. `auto` never wants less than this."""
DEFAULT_PINNED_FRACTION = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """All settings as the user wrote them, typed. `Storage` says what follows from them in a running process.

    Build it with `load_settings`; building it directly checks nothing.
    """

    # The store: names of the in-tree connector's JSON file.
    master_server_address: str | None = setting(
        None,
        config_values.optional(config_values.master_addresses),
        "The address of your own Mooncake master: `host:port`, `etcd://…`, `k8s://…` or `redis://…`. Set it to share "
        "the cache between hosts. If it is not set, the engine uses the local store. While you are replacing a store, "
        "give both addresses as `OLD to NEW`.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    start_without_store: bool = setting(
        False,
        config_values.flag,
        "Lets the engine start while its master is down and join the store later. It has no effect with direct "
        "transfers.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    require_store: bool = setting(
        False,
        config_values.flag,
        "Makes the engine refuse to start if it would otherwise serve without the store, for example because kvledger "
        "cannot identify the model. It overrides `start_without_store`.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    metadata_server: str = setting(
        config_values.P2P_HANDSHAKE,
        config_values.metadata_server,
        "The server that Mooncake's clients use to find each other. The default needs no server.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    protocol: str = setting(
        "tcp",
        config_values.choice(*PROTOCOLS),
        "Mooncake's transport, such as `tcp`, `rdma` or `efa`. Use the same value on engines and storage nodes. Note "
        "that the in-tree connector defaults to `rdma`.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    device_name: str = setting(
        "",
        config_values.text,
        "A comma-separated list of RDMA devices. Set it if Mooncake picks the wrong ones.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    device_name_per_gpu: tuple[str, ...] | None = setting(
        None,
        config_values.optional(config_values.device_names),
        "A JSON list of the RDMA devices for each physical GPU. Use it instead of `device_name` if each GPU has its "
        "own network card.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    mode: Literal["embedded", "standalone-store"] = setting(
        "embedded",
        config_values.choice("embedded", "standalone-store"),
        "Whether the engine contributes memory to your own master. With `embedded`, each rank contributes "
        "`global_segment_size`, and the KV in that memory is lost when the engine stops. Choose `standalone-store` if "
        "`kvledger store` provides the memory. A `global_segment_size` of 0 also selects that mode.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    global_segment_size: int | Literal["auto"] = setting(
        4 * _GIB,
        config_values.size_or_auto,
        "How much memory the local store has. Raise it if evictions are lowering the hit rate. With `auto`, the store "
        "grows to [a size that fits the engine](docs/guides/storage.md#a-size-that-fits-the-engine). With your own "
        "master, this is the memory that each `kvledger store` process or each rank contributes (see `mode`), and "
        "`auto` is not allowed.",
        group=Group.MAIN,
        hits=Hits.KEPT,
    )
    local_buffer_size: int = setting(
        512 * _MIB,
        config_values.size(),
        "The size of the buffer that a rank uses to read from Mooncake's SSD tier. If the engine finds no SSD tier at "
        "startup, the rank allocates the buffer only once a read needs it. Set it explicitly if the master runs with "
        "`--root_fs_dir`.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    disk_dir: str | None = setting(
        None,
        config_values.optional(config_values.folder),
        "Enables [the disk tier](docs/guides/storage.md#the-disk-tier) in this directory. Set it to get a cache that "
        "is larger than memory and survives a reboot.",
        group=Group.MAIN,
        hits=Hits.KEPT,
    )
    inherit_disk_dir: bool = setting(
        True,
        config_values.flag,
        "If the engine has no `disk_dir`, lets it use the disk tier of whichever engine or `kvledger store` started "
        "its local store, unless only that one has `secret_file`. Turn it off for an engine whose KV "
        "must not be written to that disk.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    ssd_tier_dir: str | None = setting(
        None,
        config_values.optional(config_values.folder),
        "The directory in which `kvledger store` keeps Mooncake's SSD tier when you run your own master. Use the "
        "SSD tier if the engines cannot mount a shared volume.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    disk_size: int | None = setting(
        None,
        config_values.optional(config_values.size(at_least=16 * _MIB)),
        "The size limit of the disk tier, or of Mooncake's SSD tier. It defaults to half of the free space, up to 256 "
        "GiB.",
        group=Group.MAIN,
        hits=Hits.KEPT,
    )
    enable_offload: bool = setting(
        False,
        config_values.flag,
        "Enables Mooncake's SSD tier in this process. You need it only if you configure that tier through "
        "`MOONCAKE_OFFLOAD_*`.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    tenant_id: str = setting(
        "default",
        config_values.tenant,
        "The tenant that owns the engine's KV in the store and in the disk tier. For a quota, your own master needs "
        "`--enable_multi_tenants`.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    read_tenantless: bool = setting(
        False,
        config_values.flag,
        "Lets a named tenant load what kvledger 0.8.0 or earlier has stored, and save it again as its own. **The tenant "
        "can then also load the default tenant's KV,** and what other tenants stored with those versions. Turn it on "
        "only [for an upgrade](docs/reference/sharing.md#tenants).",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    local_hostname: str | None = setting(
        None,
        config_values.optional(config_values.hostname),
        "The address that other hosts use to reach this one. Set it if kvledger picks the wrong network interface.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    # Behaviour: names of the in-tree connector's extra config.
    lookup_async: bool = setting(
        True,
        config_values.flag,
        "Lets running requests continue while a new request waits for its lookup. With `false`, the scheduler blocks "
        "on each lookup.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    enable_lookup: bool = setting(
        True,
        config_values.flag,
        "Lets the engine look up and load stored prompts. Turn it off for an engine that should only save.",
        group=Group.SHARING,
        hits=SkippedUnless(value=True),
    )
    save_decode_cache: bool = setting(
        False,
        config_values.flag,
        "Saves the KV of generated tokens as well as that of prompts. Turn it on if the next turn of a chat may go to "
        "a different engine. It also trusts the KV and the encoder outputs that another engine hands over.",
        group=Group.MAIN,
        hits=Hits.KEPT,
    )
    write_policy: Literal["write_through", "write_back"] = setting(
        "write_through",
        config_values.choice("write_through", "write_back"),
        "When a block is saved: as soon as it is computed (`write_through`), or shortly before vLLM evicts it "
        "([`write_back`](docs/guides/storage.md#write-back)). Write-back helps with sticky routing and a small store.",
        group=Group.MAIN,
        hits=SkippedUnless(value="write_through"),
    )
    cache_prefix: str = setting(
        "",
        config_values.text,
        "A string that becomes part of every key. Engines with different prefixes share no KV, so you can use it to "
        "keep deployments apart on one store.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    preferred_segment: str | None = setting(
        None,
        config_values.optional(config_values.text),
        "The storage node (`host:port`) that receives this engine's saves as long as it has room.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    # kvledger's own.
    weights_version: str | None = setting(
        None,
        config_values.optional(config_values.text),
        "Your own name for the weights, which becomes part of the namespace. Set it if kvledger can identify the "
        "weights neither by their files nor by a commit, as on S3, or if [a plugin or remote code builds, loads or runs "
        "the model](docs/reference/sharing.md#plugins-and-patches). Change it whenever the weights or that code's effect change.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    training_run: str = setting(
        "",
        config_values.text,
        "A unique name for a training run. After a weight update, only engines in the same run share the cache, and "
        "the weights are identified by the weight version that you give vLLM after a cache reset. Set it if kvledger "
        "cannot read the weights.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    fixed_weights: bool = setting(
        False,
        config_values.flag,
        "Your promise that nothing modifies the running engine's model. The engine then keeps its keys, without "
        "rereading the weights, after a pause, a sleep, a cache reset, an unknown call to its ranks, or an idle time "
        "inside a program. Turn it on if these [isolate the engine](docs/reference/sharing.md#a-pause-a-sleep-or-new-weights) "
        "or take too long.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    read_weights: bool = setting(
        True,
        config_values.flag,
        "Lets the engine choose its keys by reading its weights, at startup and after each call that may have changed "
        "them. Turn it off if that takes too long. Such a call then isolates the engine.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    read_only_calls: tuple[str, ...] = setting(
        (),
        config_values.call_names,
        "Calls to the ranks that do not modify the model, such as a probe. After one of them, the engine keeps its "
        "keys without rereading its weights. List worker methods by name and functions as `module.qualname`, in a "
        "JSON list or separated by commas. If a listed call does modify the model, requests will hit wrong KV.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    weights_digest: Literal["sampled", "full"] = setting(
        "full",
        config_values.choice("sampled", "full"),
        "How kvledger [identifies a checkpoint](docs/reference/sharing.md#the-models-files): `full` reads every byte "
        "once. If you set `full` yourself, a download from the Hugging Face Hub counts by its bytes, too. `sampled` reads "
        "only samples of a checkpoint above 256 MiB, and so confuses checkpoints that differ in a few values.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    digest_dir: str | None = setting(
        None,
        config_values.optional(config_values.folder),
        "The directory in which kvledger keeps the digests of checkpoints, so that a restart does not read them again. "
        "The default is `$XDG_CACHE_HOME/kvledger`, or else `~/.cache/kvledger`. It must be trusted, like `disk_dir`.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    trust_media_names: bool = setting(
        False,
        config_values.flag,
        "Lets requests use the store even if the client has identified their media by `uuid`. Turn it on only if a "
        "`uuid` never refers to two different items, and give such engines their own `cache_prefix`.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    store_secret: str = setting(
        config_values.AUTO,
        config_values.store_secret,
        "The file that contains [the secret](docs/guides/security.md) for encrypting and authenticating KV in the "
        "store's memory. With `auto`, the local store creates its own secret, and an engine on your own master refuses "
        "to start. With `off`, anyone who can reach the store can read and forge KV.",
        group=Group.MAIN,
        hits=Hits.KEPT,
    )
    secret_file: str | None = setting(
        None,
        config_values.secret_path,
        "The file that contains [a secret](docs/guides/security.md) for encrypting and authenticating KV in the disk "
        "tier as well as in the store's memory. It overrides `store_secret`.",
        group=Group.MAIN,
        hits=Hits.KEPT,
    )
    integrity: Literal["on", "off", "crc32c"] = setting(
        "on",
        config_values.choice("on", "off", "crc32c"),
        "With `on`, the engine verifies each plain object against a checksum. `off` skips the check and uses "
        "separate keys. Choose `crc32c`, which needs `kvledger[integrity]`, only to load objects that were saved with "
        "it.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    read_format_1: bool = setting(
        False,
        config_values.flag,
        "Lets the engine load objects in [format 1](docs/internals/formats.md), which it cannot verify, and save them "
        "again with a checksum. Turn it on only if your store contains such objects. With `integrity: off`, it is "
        "always on.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    compression: Literal["auto", "off", "zstd"] = setting(
        "auto",
        config_values.choice("auto", "off", "zstd"),
        "`auto` [packs bf16 KV](docs/guides/storage.md#packing) losslessly. `off` leaves it unpacked, which saves CPU "
        "time. `zstd` packs like `auto`, and also loads what that value has stored up to release 0.9.0.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    share_tp: Literal["auto", "on", "off"] = setting(
        "auto",
        config_values.choice("auto", "on", "off"),
        "With `auto`, engines with different tensor parallel sizes share KV wherever possible. With `on`, an engine "
        "that cannot do so refuses to start. With `off`, only engines with the same size share KV.",
        group=Group.SHARING,
        hits=Hits.KEPT,
    )
    store_copies_once: bool = setting(
        True,
        config_values.flag,
        "Saves a block only once if its KV is replicated across ranks, as with MLA. Turn it off if the log says "
        "`ranks are not copies`.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    transfer_mode: Literal["auto", "staged", "direct"] = setting(
        "auto",
        config_values.choice("auto", "staged", "direct"),
        "`staged` and `auto` copy KV through host memory. `direct` avoids that copy, but has [more "
        "limits](docs/reference/limits.md#gpus). An engine with a disk tier or two stores always uses staged "
        "transfers. With RDMA, set `staged` to [share the cache with engines that use "
        "TCP](docs/reference/sharing.md#different-tensor-parallel-sizes).",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    shared_memory: bool = setting(
        True,
        config_values.flag,
        "Lets ranks use shared memory to reach the store on their own host. With `false`, they use TCP.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    staging_bytes: int = setting(
        384 * _MIB,
        config_values.size(),
        "The size of the host buffer through which each rank copies KV. The default [depends on the host and the "
        "model](docs/reference/limits.md#host-memory). Lower it if you are short of host memory.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    max_batch_bytes: int = setting(
        64 * _MIB,
        config_values.size(),
        "The maximum number of bytes in one call to the store. The default grows to hold at least one block, and to "
        "128 MiB with a GPU. Lower it if loads fail with `LEASE_EXPIRED`.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    max_segments_in_flight: int = setting(
        1536,
        config_values.count(at_least=1),
        "The maximum number of address ranges that a rank transfers at once. Over TCP, it is capped at 2048. Raise it "
        "if kvledger refuses direct transfers for your model.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    load_threads: int | None = setting(
        None,
        config_values.optional(config_values.count(at_least=1, at_most=32)),
        "The number of load threads per rank, up to 32. The default is between 2 and 8, depending on the number of "
        "cores. Raise it if loads are slow while cores are idle. With a secret, saves use the same number of threads "
        "for encryption, up to 4.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    refused_retry_s: float = setting(
        1.0,
        config_values.seconds(may_be_0=True),
        "How long a rank keeps retrying when the store has no room for its objects. All of the rank's saves draw on this "
        "time budget, and successful saves replenish it. Raise it if the master is slow to evict.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    lookup_timeout_s: float = setting(
        2.0,
        config_values.seconds(),
        "The timeout for a lookup, not counting time during which the tiers keep responding. After a timeout, the "
        "request loads the prefix found so far and computes the rest. Raise it for a remote or busy master.",
        group=Group.LOADS,
        hits=Hits.LOST_IF_LOW,
    )
    lookup_wait_s: float = setting(
        0.01,
        config_values.seconds(may_be_0=True),
        "How long the scheduler waits for lookups in each step, or up to five times as long while the GPU is busy "
        "with a long step. A lookup that takes longer delays its request by a step. Raise it if lookups usually take "
        "slightly longer than this.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    lookup_chunk_blocks: int = setting(
        256,
        config_values.count(at_least=1),
        "The number of blocks per lookup call. Raise it if the round trip to the master is long.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    breaker_failures: int = setting(
        3,
        config_values.count(at_least=1),
        "The engine treats the store as unavailable after this many consecutive failures, or after a single lookup "
        "timeout. Raise it on a lossy network.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    breaker_open_s: float = setting(
        5.0,
        config_values.seconds(),
        "How long the engine skips an unavailable store before trying it again. The delay doubles after each failed "
        "attempt, up to 30 s.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    max_pinned_fraction: float = setting(
        DEFAULT_PINNED_FRACTION,
        config_values.number(at_most=1),
        "The fraction of vLLM's KV blocks that unfinished saves may pin. The engine [adjusts this "
        "limit](docs/internals/protocol.md#which-blocks-are-saved) to allow for a request of maximum length, and with "
        "the default value, also for the saves of a few steps. Lower it if saves cause preemptions.",
        group=Group.SAVES,
        hits=Hits.LOST_IF_LOW,
    )
    max_pinned_blocks: int | None = setting(
        None,
        config_values.optional(config_values.count(at_least=1)),
        "A hard limit on the number of pinned blocks, which overrides `max_pinned_fraction`.",
        group=Group.SAVES,
        hits=Hits.LOST_IF_LOW,
    )
    stall_timeout_s: float = setting(
        10.0,
        config_values.seconds(),
        "How long vLLM waits for saves to release their blocks when the KV cache is full. Lower it to let vLLM "
        "preempt requests sooner.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    quarantine_s: float = setting(
        120.0,
        config_values.seconds(),
        "How long memory is left unused after a failed transfer, so that data that arrives late cannot corrupt other "
        "KV. Raise it if your network can delay data for longer than this.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    transfer_timeout_s: float = setting(
        90.0,
        config_values.seconds(),
        "The timeout for a call to the store. Keep it above Mooncake's own timeout of 60 s.",
        group=Group.TRANSFERS,
        hits=Hits.LOST_IF_LOW,
    )
    load_timeout_s: float = setting(
        60.0,
        config_values.seconds(),
        "A load fails if neither it nor any load ahead of it has made progress for this long, and vLLM then computes "
        "the tokens instead. Lower it to limit the TTFT of requests whose loads are stuck.",
        group=Group.LOADS,
        hits=Hits.LOST_IF_LOW,
    )
    silence_timeout_s: float = setting(
        1.5,
        config_values.seconds(),
        "A load fails if one of its calls gets no response for this long, plus 1 s per 64 MiB. Raise it for a slow "
        "disk.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    max_store_attempts: int = setting(
        3,
        config_values.count(at_least=1),
        "The maximum number of attempts to save a block. Raise it if saves often fail.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    retry_backoff_s: float = setting(
        1.0,
        config_values.seconds(),
        "How long the engine waits before it retries a failed save.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    min_load_tokens: int = setting(
        0,
        config_values.count(at_least=0),
        "The engine recomputes hits that are shorter than this many tokens instead of loading them. Raise it if short "
        "loads take longer than their prefill would.",
        group=Group.LOADS,
        hits=SkippedUnless(value=0),
    )
    decline_slow_loads: bool = setting(
        True,
        config_values.flag,
        "Lets the engine recompute hits for as long as loading them is slower. Turn it off to load every hit.",
        group=Group.LOADS,
        hits=SkippedUnless(value=False),
    )
    shared_load_wait_s: float = setting(
        10.0,
        config_values.seconds(may_be_0=True),
        "How long a request waits for another request that is already loading the same prefix. With 0, each request "
        "loads the prefix itself.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    hit_wait_s: float = setting(
        0.3,
        config_values.seconds(may_be_0=True),
        "Roughly how long a request may be held back so that it does not [overtake an earlier "
        "request](docs/start/how-it-works.md#on-a-busy-engine) that is waiting for a lookup or a load. Set it to 0 if "
        "you care only about throughput.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    max_prefetch_bytes: int | None = setting(
        None,
        config_values.optional(config_values.size(at_least=0)),
        "How much an engine may [prefetch](docs/internals/tiers.md#prefetching) into the store's memory for its "
        "waiting requests. It defaults to a quarter of the memory that the store has when the engine starts, up to "
        "the size of the KV cache. Lower it if many engines share a small store. Set it to 0 if the disk is faster "
        "than the network to the store.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    max_loads_in_flight: int | None = setting(
        None,
        config_values.optional(config_values.count(at_least=1)),
        "The maximum number of requests that may load at once. Any further requests compute their prompts instead. "
        "Set it if waiting loads hold too many KV blocks.",
        group=Group.LOADS,
        hits=Hits.KEPT,
    )
    max_kept_bytes: int | None = setting(
        None,
        config_values.optional(config_values.size(at_least=0)),
        "How much KV an engine's requests may protect from eviction with [the `keep` "
        "option](docs/reference/requests.md#keep). It defaults to a quarter of `global_segment_size`, or to 1 GiB "
        "with `standalone-store`. Set it if several engines share a store.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    max_age_s: int | None = setting(
        None,
        config_values.optional(config_values.count(at_least=10, at_most=366 * 86_400)),
        "[The age](docs/guides/customers.md#limit-the-age-of-kv) in seconds after which stored KV is no longer loaded "
        "from any tier, and is removed. Give all engines and storage nodes the same value, from 10 s to a year. By "
        "default, KV stays until it is evicted.",
        group=Group.STORAGE,
        hits=Hits.LOST_IF_LOW,
    )
    fair_disk: bool = setting(
        False,
        config_values.flag,
        "Makes a full disk tier [evict from the largest customers first](docs/guides/storage.md#a-fair-disk-tier), so "
        "that a flood with one `cache_salt` displaces little of the others' KV. Set it on all engines that write to the "
        "tier. It costs hits if a customer needs more than its share.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    retention_fields: bool = setting(
        False,
        config_values.flag,
        "Makes vLLM's HTTP server honor [OpenAI's `prompt_cache_retention` and Anthropic's `cache_control`]"
        "(docs/reference/requests.md#retention-fields). vLLM's Rust front end cannot do that, and is refused.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    shutdown_timeout_s: float = setting(
        10.0,
        config_values.seconds(),
        "The longest time to wait for transfers at shutdown. [vLLM's own "
        "timeouts](docs/guides/troubleshooting.md#when-an-engine-stops) are shorter by default, so raise those first.",
        group=Group.SAVES,
        hits=Hits.KEPT,
    )
    embedded_linger_s: float = setting(
        1800.0,  # a restart loads the weights before it asks for the store, which takes many minutes for a large model
        config_values.seconds(may_be_0=True),
        "How long the local store keeps running after its last engine has stopped. Lower it to get the memory back "
        "sooner.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    store_owners: int | None = setting(
        None,
        config_values.optional(config_values.count(at_least=1)),
        "The number of memory owners across which the local store or `kvledger store` splits its "
        "memory, up to 32. The default is at most 8, depending on the host's cores and GPUs. Raise it if transfers "
        "over TCP are slow while cores are idle.",
        group=Group.TRANSFERS,
        hits=Hits.KEPT,
    )
    embedded_dir: str | None = setting(
        None,
        config_values.optional(config_values.text),
        "The directory for the local store's log and, if you run your own master, for the socket of `kvledger store`. "
        "It defaults to `/tmp/kvledger-UID`. Choose a different directory to get a second local store.",
        group=Group.STORAGE,
        hits=Hits.KEPT,
    )
    master_http: str = setting(
        "auto",
        config_values.master_http,
        "The master's HTTP address (`host:port`), or `off`. kvledger needs it to report how full the store is, to "
        "keep a conversation on one host, and to evict superseded states early. `auto` works for the local store, and "
        "assumes port 9003 for a master on port 50051. For any other master, set the address yourself.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    metrics_address: str = setting(
        "auto",
        config_values.metrics_address,
        "The `host:port` on which the engine serves [kvledger's metrics when you use vLLM's Rust front "
        "end](docs/reference/metrics.md#the-metrics-port), or `off`. Set it if the default port is taken, or to "
        "control who can reach it.",
        group=Group.LOGS,
        hits=Hits.KEPT,
    )
    local_kv_events: bool = setting(
        False,
        config_values.flag,
        "Makes [KV events](docs/guides/routers.md#kv-events) label stored blocks as being in this engine's own host "
        "memory. Turn it on behind Dynamo's router, which otherwise ignores the store.",
        group=Group.CLUSTER,
        hits=Hits.KEPT,
    )
    log_requests: bool = setting(
        False,
        config_values.flag,
        "Logs one line per request, which explains [why the request did not "
        "hit](docs/guides/troubleshooting.md#why-a-request-did-not-hit).",
        group=Group.LOGS,
        hits=Hits.KEPT,
    )
    record_dir: str | None = setting(
        None,
        config_values.optional(config_values.folder),
        "The directory for request logs, which let you find out [why prompts miss](docs/guides/explain.md) and [how "
        "much memory and disk you need](docs/guides/sizing.md). They contain no tokens or text, and take up at most 1 "
        "GiB.",
        group=Group.LOGS,
        hits=Hits.KEPT,
    )
    trace_dir: str | None = setting(
        None,
        config_values.optional(config_values.text),
        "The directory for [event traces](docs/reference/commands.md#event-traces). Set it only to investigate a bug.",
        group=Group.LOGS,
        hits=Hits.KEPT,
    )
    sources: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False, compare=False)
    ignored: tuple[str, ...] = dataclasses.field(default=(), repr=False, compare=False)
    """One line for each thing that was given and has no effect."""

    @property
    def uses_local_store(self) -> bool:
        """Whether no master is configured, so that the local store on this host is used."""
        return self.master_server_address is None

    @property
    def master(self) -> str | None:
        """The master that is named. Of "OLD to NEW", the second address."""
        return (self.master_server_address or "").rpartition(config_values.UPGRADE_WORD)[2] or None

    @property
    def old_master(self) -> str | None:
        """The first address of "OLD to NEW"."""
        return (self.master_server_address or "").rpartition(config_values.UPGRADE_WORD)[0] or None

    @property
    def store_secret_file(self) -> str | None:
        """The file that `store_secret` names, unless `secret_file` overrides it."""
        is_word = self.store_secret in (config_values.AUTO, config_values.OFF)
        return None if is_word or self.secret_file is not None else self.store_secret

    @property
    def named_secret_file(self) -> str | None:
        """The secret's file that counts, of either setting."""
        return self.secret_file or self.store_secret_file

    @property
    def uses_own_secret(self) -> bool:
        """Whether the secret is the local store's own."""
        return self.uses_local_store and self.store_secret == config_values.AUTO and self.secret_file is None

    @property
    def has_auto_size(self) -> bool:
        return self.global_segment_size == "auto"

    @property
    def segment_bytes(self) -> int:
        """`global_segment_size` as a number. With `auto`, the size with which the local store starts."""
        return FIRST_AUTO_SIZE if self.global_segment_size == "auto" else self.global_segment_size

    @property
    def rank_segment_bytes(self) -> int:
        """What one rank gives to the store: nothing if the local store or the storage nodes have the memory."""
        return 0 if self.uses_local_store or self.mode == "standalone-store" else self.segment_bytes

    @property
    def asks_for_direct(self) -> bool:
        """Whether transfers are direct, unless the engine inherits a disk tier (`Storage.is_direct`).

        They have not run on a GPU, so they are never the default. Lower tiers take only host memory, so they need staging.
        """
        return self.transfer_mode == "direct" and not self.disk_dir and not self.old_master

    @property
    def objects_by_layer(self) -> bool:
        """Whether objects have the byte order of direct transfers, layer after layer.

        `auto` meant direct for every protocol but tcp in earlier releases. Those engines keep their objects.
        """
        return self.transfer_mode == "direct" or (self.transfer_mode == "auto" and self.protocol != "tcp")

    @property
    def may_join_late(self) -> bool:
        """Direct transfers need their self-test on the KV blocks, which cannot run beside requests."""
        is_wanted = self.start_without_store and not self.require_store
        return is_wanted and not self.uses_local_store and not self.asks_for_direct

    def saves_as(self, kv_role: str | None) -> bool:
        """Whether an engine with this role saves. A consumer saves only its answers, and only if it is told to."""
        return kv_role != "kv_consumer" or self.save_decode_cache

    def refusal(self, name: str, remedy: str) -> ConfigError:
        """The error for a setting that cannot be used, with its value and its source."""
        return ConfigError(name, getattr(self, name), remedy, self.sources.get(name, "default"))

    def describe(self) -> list[str]:
        """One line per setting (name, value, source), and one for each thing that has no effect."""
        return [f"{self._shown(name)} ({self.sources.get(name, 'default')})" for name in SPECS] + list(self.ignored)

    def given(self) -> list[str]:
        """One line for all settings that somebody changed, and one for each thing that has no effect."""
        changed: dict[str, list[str]] = {}
        for name, spec in SPECS.items():
            if name in self.sources and getattr(self, name) != spec.default:
                changed.setdefault(self.sources[name], []).append(self._shown(name))
        groups = [f"{', '.join(settings)} ({source})" for source, settings in changed.items()]
        return ["; ".join(groups) or "all settings have their defaults", *self.ignored]

    def _shown(self, name: str) -> str:
        """Name and value; without the password that a locator may carry."""
        value = getattr(self, name)
        if name in SECRET_SETTINGS and value not in (None, config_values.AUTO, config_values.OFF):
            return f"{name} = {shown_path(value)!r}"
        return f"{name} = {without_password(repr(value))}"


SPECS: Mapping[str, Declaration] = declarations_of(Settings)
"""Every setting that users can give, by name."""


def values_that_skip_no_hit() -> dict[str, object]:
    """For each setting that skips saves or loads on purpose, the value that turns the skipping off."""
    return {name: spec.hits.value for name, spec in SPECS.items() if isinstance(spec.hits, SkippedUnless)}

"""Declares every setting of kvledger, with its default, its parser and its meaning. `loading.py` reads the settings.

Units: `_bytes` and sizes are bytes, `_s` seconds, `_ms` milliseconds. In sizes KB, MB, GB, TB mean powers of 1024, as
in vLLM's in-tree Mooncake store connector, and so do KiB, MiB, GiB, TiB.
"""

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from kvledger.disk.folder import Folder
from kvledger.disk.place import folder_path
from kvledger.settings import config_values
from kvledger.settings.secret_text import shown_path

EXTRA_CONFIG = "kv_connector_extra_config"
FROM_FILE, FROM_VARIABLE = "file ", "environment variable "
_GIVEN_BY = (FROM_FILE, FROM_VARIABLE, EXTRA_CONFIG)
"""How the sources begin that users write; the others say what kvledger concluded."""

# The transports that some build of Mooncake's store has; the installed one is asked at start. Not among them: rpc_only,
# which moves no bytes.
PROTOCOLS: tuple[str, ...] = ("tcp", "rdma", "efa", "nvlink", "nvlink_intra", "barex", "ascend", "ub", "ubshmem")
PROTOCOLS += ("hip", "musa", "maca", "cxl", "cxi", "nvmeof", "sunrise_link")

_PASSWORD = re.compile(r"(?<=://)[^/@\s]*(?=@)")
_WITH_PORT = re.compile(r"^(\[.*\]|[^:]*):\d+$")


def _setting(default: object, parse: config_values.Parser, doc: str) -> Any:
    # An empty value clears what a weaker source says, where "empty" can be meant; elsewhere it has no effect.
    clears = default is None or parse in (config_values.text, config_values.tenant, config_values.call_names)
    return dataclasses.field(default=default, metadata={"parse": parse, "doc": doc, "clears": clears})


_MIB = 1024**2
_GIB = 1024**3
FIRST_AUTO_SIZE = _GIB
"""The local store starts before the engine knows its cache, and cannot shrink. `auto` never wants less than this."""
_STAGED_BLOCKS = 8
"""Four for saves and four for loads: one block is copied while another moves, also beside a transfer that hangs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """All settings, typed. Build it with `load_settings`; building it directly checks nothing."""

    # The store: names of the in-tree connector's JSON file.
    master_server_address: str | None = _setting(
        None,
        config_values.optional(config_values.master_addresses),
        "The engine uses the store of this master: `host:port`, `etcd://…`, `k8s://…` or `redis://…`. Without an "
        "address it uses the local store. Set it to share between hosts. Write `OLD to NEW`, with two addresses, "
        "while you replace a store.",
    )
    start_without_store: bool = _setting(
        False,
        config_values.flag,
        "The engine starts although its master does not answer, and joins the store later. Turn it on where an outage "
        "of the store must not stop new engines. It has no effect on direct transfers.",
    )
    metadata_server: str = _setting(
        config_values.P2P_HANDSHAKE,
        config_values.metadata_server,
        "Mooncake's clients find each other through this server. The default needs no server. Change it if your "
        "cluster has a metadata server.",
    )
    protocol: str = _setting(
        "tcp",
        config_values.choice(*PROTOCOLS),
        "KV travels over this transport of Mooncake, such as `tcp`, `rdma` or `efa`. Set it to match your network. "
        "vLLM's in-tree connector defaults to `rdma`.",
    )
    device_name: str = _setting(
        "",
        config_values.text,
        "RDMA uses these devices, separated by commas. Set it if Mooncake chooses the wrong devices.",
    )
    device_name_per_gpu: tuple[str, ...] | None = _setting(
        None,
        config_values.optional(config_values.device_names),
        "This JSON list names the RDMA devices of each physical GPU. Use it instead of `device_name` if each GPU has "
        "its own card.",
    )
    mode: Literal["embedded", "standalone-store"] = _setting(
        "embedded",
        config_values.choice("embedded", "standalone-store"),
        "With `embedded`, each rank gives memory to the master's store. With `standalone-store`, the engine gives "
        "none; a `global_segment_size` of 0 means the same. Choose `standalone-store` if `kvledger store` gives the "
        "memory. The mode matters only with a master.",
    )
    global_segment_size: int = _setting(
        4 * _GIB,
        config_values.size_or_auto,
        "The local store takes this much memory. With `auto`, it holds three times the engine's own cache, if the host "
        "has that memory. With a master, name a size: each `kvledger store` gives this much, and so does each rank in "
        "the mode `embedded`. Raise it if evictions lower the hit rate.",
    )
    local_buffer_size: int = _setting(
        512 * _MIB,
        config_values.size(),
        "A rank reads from Mooncake's SSD tier through a buffer of this size. If the engine finds no such tier at its "
        "start, the rank takes this memory only as reads need it. Set it if the master has `--root_fs_dir`.",
    )
    disk_dir: str | None = _setting(
        None,
        config_values.optional(config_values.folder),
        "The engine keeps a disk tier in this directory, with one file for each block and LRU eviction. Set it for a "
        "cache that is larger than memory and survives a reboot.",
    )
    inherit_disk_dir: bool = _setting(
        True,
        config_values.flag,
        "An engine without `disk_dir` uses the disk tier of its local store: that of `kvledger store`, or else that "
        "of the engine that started the store. Turn it off for an engine that must not use those files.",
    )
    ssd_tier_dir: str | None = _setting(
        None,
        config_values.optional(config_values.folder),
        "`kvledger store` with a master keeps Mooncake's SSD tier in this directory. Without this setting, that "
        "command takes `disk_dir`. Set it if the engines have no common volume.",
    )
    disk_size: int | None = _setting(
        None,
        config_values.optional(config_values.size(at_least=16 * _MIB)),
        "The files in `disk_dir` or `ssd_tier_dir` may take this much room. By default they take half of the free "
        "space, and at most 256 GiB. Set it if other programs need the disk.",
    )
    enable_offload: bool = _setting(
        False,
        config_values.flag,
        "The process uses Mooncake's SSD tier. Turn it on if you configure that tier with `MOONCAKE_OFFLOAD_*`.",
    )
    tenant_id: str = _setting(
        "default",
        config_values.tenant,
        "The objects belong to this tenant of Mooncake. Set it if the master has `--enable_multi_tenants`.",
    )
    local_hostname: str | None = _setting(
        None,
        config_values.optional(config_values.hostname),
        "Other hosts reach this host at this address. Set it if kvledger chooses the wrong network interface.",
    )
    # Behaviour: names of the in-tree connector's extra config.
    lookup_async: bool = _setting(
        True,
        config_values.flag,
        "Other requests run while a request waits for its lookup. Turn it off to make the scheduler wait for each "
        "lookup.",
    )
    enable_lookup: bool = _setting(
        True,
        config_values.flag,
        "The engine looks for its prompts in the store. Turn it off for an engine that should only save.",
    )
    save_decode_cache: bool = _setting(
        False,
        config_values.flag,
        "The engine also saves the KV of generated tokens. Turn it on if the next turn of a chat may reach another "
        "engine.",
    )
    cache_prefix: str = _setting(
        "", config_values.text, "This text becomes part of each key. Set it to separate deployments that use one store."
    )
    preferred_segment: str | None = _setting(
        None,
        config_values.optional(config_values.text),
        "Saves go to this memory owner (`host:port`) while it has room. Set it to choose the owner yourself.",
    )
    # kvledger's own.
    weights_version: str | None = _setting(
        None,
        config_values.optional(config_values.text),
        "This text becomes part of the weights' identity. Set it if neither files nor a commit identify the weights, "
        "and change it whenever they change.",
    )
    training_run: str = _setting(
        "",
        config_values.text,
        "After an update of the weights, only engines with the same `training_run` share KV. With this setting, a weight "
        "version after a reset identifies the weights instead of their content. Set it if kvledger cannot read the "
        "weights, and give each training run its own name.",
    )
    fixed_weights: bool = _setting(
        False,
        config_values.flag,
        "The engine keeps its keys without reading its weights after a pause, a sleep, a reset of its local prefix "
        "cache or an unknown call to its ranks. Turn it on only if nothing changes the weights of a running engine.",
    )
    read_weights: bool = _setting(
        True,
        config_values.flag,
        "The engine identifies its weights by their content. It reads them at its start, and after each call that may "
        "have changed them. Turn it off if reading takes too long: the engine then uses private keys after such a call.",
    )
    read_only_calls: tuple[str, ...] = _setting(
        (),
        config_values.call_names,
        "These calls to the ranks change no weights, so the engine does not read its weights after them. Give names of "
        "worker methods, or `module.qualname` of functions, as a JSON list or separated by commas. Set it for a "
        "frequent probe. If a listed call does change weights, requests hit KV of other weights.",
    )
    weights_digest: Literal["sampled", "full"] = _setting(
        "sampled",
        config_values.choice("sampled", "full"),
        "`sampled` identifies a checkpoint above 256 MiB by samples of each tensor. `full` reads every byte once. "
        "Choose `full` if checkpoints may differ in only a few values.",
    )
    trust_media_names: bool = _setting(
        False,
        config_values.flag,
        "The engine also saves and loads multimodal requests whose media the client has named with a `uuid`. Turn it "
        "on only if a `uuid` never means two different items.",
    )
    secret_file: str | None = _setting(
        None,
        config_values.secret_path,
        "The engine encrypts its KV with the secret in this file, and loads only objects that it can decrypt. Set it "
        "if others can reach the store or the disk.",
    )
    integrity: Literal["on", "off", "crc32c"] = _setting(
        "on",
        config_values.choice("on", "off", "crc32c"),
        "With `on`, each object has a checksum. `off` saves that work, and uses separate keys. `crc32c` needs "
        "`kvledger[integrity]`; choose it only to reach objects that were saved with it.",
    )
    read_format_1: bool = _setting(
        True,
        config_values.flag,
        "The engine also loads the unchecked objects of release 0.1, and saves them again. Turn it off when those "
        "objects are gone. With `integrity: off` it is always on.",
    )
    compression: Literal["off", "zstd"] = _setting(
        "off",
        config_values.choice("off", "zstd"),
        "With `zstd`, bf16 KV takes about 30 % less memory, without loss. Turn it on if memory is scarcer than CPU "
        "time.",
    )
    share_tp: Literal["auto", "on", "off"] = _setting(
        "auto",
        config_values.choice("auto", "on", "off"),
        "With `auto`, engines of different tensor parallel sizes share KV where that is possible. With `on`, an "
        "engine refuses to start if it cannot share in this way. With `off`, only engines of the same size share KV.",
    )
    store_copies_once: bool = _setting(
        True,
        config_values.flag,
        "Ranks that hold the same KV, as with MLA, save it once. Turn it off if the log says `ranks are not copies`.",
    )
    transfer_mode: Literal["auto", "staged", "direct"] = _setting(
        "auto",
        config_values.choice("auto", "staged", "direct"),
        "`staged` copies KV through host memory. `direct` saves that copy, but checks less and has not run on a GPU. "
        "`auto` means `staged`, and an engine with `disk_dir` or two stores is always staged. With RDMA, `auto` orders "
        "the bytes of an object as `direct` does. Set `staged` there to share with engines that use `tcp`.",
    )
    shared_memory: bool = _setting(
        True,
        config_values.flag,
        "Ranks reach the store of their own host through shared memory. Turn it off to use TCP instead.",
    )
    staging_bytes: int = _setting(
        384 * _MIB,
        config_values.size(),
        "Each rank copies KV through a buffer of this size in host memory, half for saves and half for loads. The "
        "default grows to hold 8 blocks, and [beside a GPU](cuda.md#host-memory) to 1 GiB. An engine that only saves "
        "or only loads allocates only that half. Lower it if host memory is scarce.",
    )
    max_batch_bytes: int = _setting(
        64 * _MIB,
        config_values.size(),
        "One call to the store moves at most this many bytes. The default grows to hold one block, and beside a GPU "
        "to 128 MiB. Lower it if loads fail with `LEASE_EXPIRED`.",
    )
    max_segments_in_flight: int = _setting(
        1536,
        config_values.count(at_least=1),
        "A rank's transfers in flight cover at most this many address ranges. Over TCP, the limit is never above "
        "2048. Raise it if direct transfers refuse your model.",
    )
    load_threads: int | None = _setting(
        None,
        config_values.optional(config_values.count(at_least=1, at_most=32)),
        "Each rank loads with this many threads, at most 32. The default is 2 to 8, depending on the cores. Raise it "
        "if loads are slow and cores are idle. With `secret_file`, saves encrypt with the same number of threads, up "
        "to 4.",
    )
    refused_retry_s: float = _setting(
        1.0,
        config_values.seconds(may_be_0=True),
        "A rank retries for at most this long when a full store refuses its objects. The time is one budget for all "
        "saves of the rank, which successful saves refill. Raise it if the master evicts slowly.",
    )
    lookup_timeout_s: float = _setting(
        2.0,
        config_values.seconds(),
        "A lookup times out when it has waited this long for answers. Time in which the tiers keep answering does not "
        "count. The request then loads the prefix found so far, and prefills the rest. Raise it for a remote or busy "
        "master.",
    )
    lookup_wait_s: float = _setting(
        0.01,
        config_values.seconds(may_be_0=True),
        "In each step, the scheduler waits at most this long for lookups. A request whose answer comes later waits "
        "for the next step, which adds to its TTFT. Raise it if lookups usually take slightly longer.",
    )
    lookup_chunk_blocks: int = _setting(
        256,
        config_values.count(at_least=1),
        "One call to the master asks for this many blocks. Raise it if the round trip to the master is long.",
    )
    breaker_failures: int = _setting(
        3,
        config_values.count(at_least=1),
        "The circuit breaker opens after this many failures in a row, or after one lookup that times out. While it is "
        "open, the engine skips the store. Raise it for a lossy network.",
    )
    breaker_open_s: float = _setting(
        5.0,
        config_values.seconds(),
        "The circuit breaker stays open this long before the first retry. Lower it to try a failed store sooner.",
    )
    max_pinned_fraction: float = _setting(
        0.5,
        config_values.number(at_most=1),
        "Saves in flight may pin this fraction of vLLM's KV cache blocks. Lower it if saves cause preemptions.",
    )
    max_pinned_blocks: int | None = _setting(
        None,
        config_values.optional(config_values.count(at_least=1)),
        "Saves may pin this many blocks. Set it to replace `max_pinned_fraction` with a strict limit.",
    )
    stall_timeout_s: float = _setting(
        10.0,
        config_values.seconds(),
        "The scheduler waits this long for saves to free their blocks. Lower it to let vLLM preempt sooner.",
    )
    quarantine_s: float = _setting(
        120.0,
        config_values.seconds(),
        "Memory stays reserved this long after a failed transfer, because late bytes could damage other KV. Raise it "
        "if your network can deliver bytes even later.",
    )
    transfer_timeout_s: float = _setting(
        90.0,
        config_values.seconds(),
        "A call to the store fails after this time. Leave it above the 60 s after which Mooncake gives up.",
    )
    load_timeout_s: float = _setting(
        60.0,
        config_values.seconds(),
        "A load fails when neither it nor a load ahead of it in the queue has made progress for this long. vLLM then "
        "prefills the tokens instead. Lower it to limit the TTFT of requests whose loads are stuck.",
    )
    silence_timeout_s: float = _setting(
        1.5,
        config_values.seconds(),
        "A load fails if one call gets no answer for this time, plus 1 s for each 64 MiB. Raise it for a slow disk.",
    )
    max_store_attempts: int = _setting(
        3,
        config_values.count(at_least=1),
        "The engine makes at most this many attempts to save a block. Raise it if saves often fail.",
    )
    retry_backoff_s: float = _setting(
        1.0,
        config_values.seconds(),
        "The engine waits this long before it retries a failed save. Raise it if outages outlast all attempts.",
    )
    min_load_tokens: int = _setting(
        0,
        config_values.count(at_least=0),
        "If a hit has fewer tokens than this, the engine prefills them instead of loading them. Raise it if short "
        "loads take longer than their prefill.",
    )
    decline_slow_loads: bool = _setting(
        True,
        config_values.flag,
        "The engine prefills the tokens of a hit as long as loading is slower than prefill. Turn it off to load every "
        "hit.",
    )
    shared_load_wait_s: float = _setting(
        10.0,
        config_values.seconds(may_be_0=True),
        "If another request is loading the same prefix, a request waits at most this long to get that prefix from the "
        "local prefix cache. Set 0 to let each request load for itself.",
    )
    hit_wait_s: float = _setting(
        0.3,
        config_values.seconds(may_be_0=True),
        "A long prefill waits about this long at most for [an earlier hit](how-it-works.md#on-a-busy-engine), so that "
        "the hit need not wait for the whole prefill. Set 0 if only throughput counts.",
    )
    max_prefetch_bytes: int | None = _setting(
        None,
        config_values.optional(config_values.size(at_least=0)),
        "The waiting requests of one engine may [prefetch](disk.md#prefetching) this many bytes into the store's "
        "memory. The default is a quarter of that memory at the engine's start, and at most the size of the KV cache. "
        "Lower it if many engines share a small store. Set 0 if the disk is faster than the network to the store.",
    )
    max_loads_in_flight: int | None = _setting(
        None,
        config_values.optional(config_values.count(at_least=1)),
        "This many requests may load at once, and further requests prefill their prompts. Set it if waiting loads "
        "hold too many KV cache blocks.",
    )
    max_kept_bytes: int | None = _setting(
        None,
        config_values.optional(config_values.size(at_least=0)),
        "With the option `keep`, the requests of one engine may protect this many bytes from eviction. The default is "
        "a quarter of `global_segment_size`, or 1 GiB with `standalone-store`. Set it when several engines share a "
        "store.",
    )
    shutdown_timeout_s: float = _setting(
        10.0,
        config_values.seconds(),
        "At shutdown, an engine waits at most this long for its transfers. Raise it together with vLLM's own limits "
        "if the last saves matter.",
    )
    embedded_linger_s: float = _setting(
        1800.0,  # a restart loads the weights before it asks for the store, which takes many minutes for a large model
        config_values.seconds(may_be_0=True),
        "The local store keeps running for this long after its last engine has stopped. Lower it to get the memory "
        "back sooner.",
    )
    store_owners: int | None = _setting(
        None,
        config_values.optional(config_values.count(at_least=1)),
        "A store that kvledger starts splits its memory among this many memory owners, at most 32. Raise it if "
        "transfers over TCP are slow and cores are idle.",
    )
    embedded_dir: str | None = _setting(
        None,
        config_values.optional(config_values.text),
        "The local store has its log in this directory, and `kvledger store` with a master has its socket there. Name "
        "another directory to get a second local store.",
    )
    master_http: str = _setting(
        "auto",
        config_values.master_http,
        "kvledger reads the store's metrics and memory owners from this `host:port` of the master, unless it is "
        "`off`. `auto` finds the local store, and assumes 9003 for a master on port 50051. Set it for every other "
        "master, because kvledger needs it to evict superseded Mamba states and sliding windows early.",
    )
    metrics_address: str = _setting(
        "auto",
        config_values.metrics_address,
        "With vLLM's Rust front end, kvledger serves its metrics at this `host:port`, unless it is `off`. `auto` takes "
        "the server's `--host`, and its `--port` plus 20000. Set it if that port is taken, or to choose who can reach it.",
    )
    local_kv_events: bool = _setting(
        False,
        config_values.flag,
        "[KV events](routers.md#kv-events) label the stored blocks as this engine's own host memory. Turn it on behind "
        "Dynamo's router, which otherwise ignores the store.",
    )
    log_requests: bool = _setting(
        False,
        config_values.flag,
        "The engine logs one line for each request, with its hits and the reason for its misses. Turn it on to learn "
        "why a request did not hit.",
    )
    record_dir: str | None = _setting(
        None,
        config_values.optional(config_values.folder),
        "The engine records its requests in this directory, without tokens or text, in at most 1 GiB. Set it to learn "
        "[why prompts miss](explain.md), and [which hit rate](sizing.md) more memory or disk would give.",
    )
    trace_dir: str | None = _setting(
        None,
        config_values.optional(config_values.text),
        "The engine records its protocol events in this directory. Set it to investigate a bug.",
    )
    old_master_address: str | None = None
    """The first address of "OLD to NEW". `master_server_address` then holds only the second address."""
    has_auto_size: bool = False
    """Whether `global_segment_size` was given as "auto". That field then holds the size with which the store starts."""
    inherited_disk_size: int | None = None
    """The local store's `disk_size`. It may be outdated, so it holds only for a folder that has no limit."""
    found_disks: bool = False
    """Whether the store has said at the engine's start that it has Mooncake's SSD tier."""
    sources: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False, compare=False)
    ignored: tuple[str, ...] = dataclasses.field(default=(), repr=False, compare=False)
    """One line for each thing that was given and has no effect."""

    @property
    def uses_local_store(self) -> bool:
        """Whether no master is configured, so that the local store on this host is used."""
        return self.master_server_address is None

    @property
    def resolved_transfer_mode(self) -> Literal["staged", "direct"]:
        """`transfer_mode` with `auto` decided. Direct transfers have not run on a GPU, so they are never the default.

        Lower tiers take only host memory, so an engine with such a tier is always staged.
        """
        return (
            "staged" if self.transfer_mode == "auto" or self.disk_dir or self.old_master_address else self.transfer_mode
        )

    @property
    def objects_by_layer(self) -> bool:
        """Whether objects have the byte order of direct transfers, layer after layer.

        `auto` meant direct for every protocol but tcp in earlier releases. Those engines keep their objects.
        """
        return self.transfer_mode == "direct" or (self.transfer_mode == "auto" and self.protocol != "tcp")

    @property
    def is_direct(self) -> bool:
        """Whether the store reads and writes KV blocks itself, without a staging slot between."""
        return self.resolved_transfer_mode == "direct"

    @property
    def rank_segment_bytes(self) -> int:
        """What one rank gives to the store: nothing when the local store or a standalone owner has the memory."""
        if self.uses_local_store or self.mode == "standalone-store":
            return 0
        return self.global_segment_size

    @property
    def has_disks(self) -> bool:
        """Whether the store has Mooncake's SSD tier, or is asked to have it."""
        return self.enable_offload or self.found_disks

    @property
    def tier_dir(self) -> str | None:
        """Where `kvledger store` with a master keeps Mooncake's SSD tier. `disk_dir` is the earlier spelling."""
        return None if self.uses_local_store else self.ssd_tier_dir or self.disk_dir

    @property
    def may_join_late(self) -> bool:
        """Direct transfers need their self-test on the KV blocks, which cannot run beside requests."""
        return self.start_without_store and not self.uses_local_store and not self.is_direct

    def folder(self) -> Folder | None:
        """The folder behind the store's memory, if `disk_dir` is set. Does not touch the disk."""
        if self.disk_dir is None:
            return None
        return Folder(folder_path(self.disk_dir), self.disk_size, default_size=self.inherited_disk_size)

    @property
    def rank_buffer_bytes(self) -> int:
        """Mooncake's client buffer in one rank. Only reads from disk need it, and RDMA locks its memory."""
        wanted = self.has_disks or "local_buffer_size" in self.sources
        return self.local_buffer_size if wanted else 0

    @property
    def kept_bytes(self) -> int:
        """`max_kept_bytes`, or its default."""
        return (self.global_segment_size // 4 or _GIB) if self.max_kept_bytes is None else self.max_kept_bytes

    def saves_as(self, kv_role: str | None) -> bool:
        """Whether an engine with this role saves. A consumer saves only its answers, and only if it is told to."""
        return kv_role != "kv_consumer" or self.save_decode_cache

    def fitted_to(self, object_bytes: int) -> "Settings":
        """The settings of a rank whose largest object has this size."""
        return self.grown_to(max_batch_bytes=object_bytes, staging_bytes=_STAGED_BLOCKS * object_bytes)

    def grown_to(self, **least: int) -> "Settings":
        """Defaults grow to these sizes, and values that somebody gave stay."""
        grown: dict[str, Any] = {
            name: max(size, getattr(self, name)) for name, size in least.items() if name not in self.sources
        }
        return dataclasses.replace(self, **grown)

    def attached_to(self, master_address: str) -> "Settings":
        """The settings of a process that uses the local store whose master is at `master_address`."""
        return dataclasses.replace(
            self,
            master_server_address=master_address,
            mode="standalone-store",
            global_segment_size=0,
            max_kept_bytes=self.kept_bytes,
            local_hostname="127.0.0.1",  # any other name would open the ports to other hosts
            sources={**self.sources, "master_server_address": "local store"},
        )

    def of_old_store(self) -> "Settings":
        """The settings of a second client in this process, which reads from the old store of an upgrade."""
        return dataclasses.replace(
            self,
            master_server_address=self.old_master_address,
            old_master_address=None,
            # The first client has taken the port.
            local_hostname=self.local_hostname and _WITH_PORT.sub(r"\1", self.local_hostname),
        )

    def written(self, name: str) -> object:
        """The value of a setting as `load_settings` takes it."""
        if name == "master_server_address" and self.old_master_address is not None:
            return f"{self.old_master_address}{config_values.UPGRADE_WORD}{self.master_server_address}"
        if name == "global_segment_size" and self.has_auto_size:
            return config_values.AUTO
        return getattr(self, name)

    def describe(self) -> list[str]:
        """One line per setting (name, value, source), and one for each thing that has no effect."""
        return [f"{self._shown(name)} ({self.sources.get(name, 'default')})" for name in SPECS] + list(self.ignored)

    def given(self) -> list[str]:
        """One line for all settings that somebody changed, and one for each thing that has no effect."""
        changed: dict[str, list[str]] = {}
        for name, spec in SPECS.items():
            source = self.sources.get(name, "")
            if source.startswith(_GIVEN_BY) and getattr(self, name) != spec.default:
                changed.setdefault(source, []).append(self._shown(name))
        groups = [f"{', '.join(settings)} ({source})" for source, settings in changed.items()]
        return ["; ".join(groups) or "all settings have their defaults", *self.ignored]

    def _shown(self, name: str) -> str:
        """Name and value; without the password that a locator may carry."""
        if name == "secret_file" and self.secret_file is not None:
            return f"{name} = {shown_path(self.secret_file)!r}"
        return f"{name} = {_PASSWORD.sub('…', repr(self.written(name)))}"


SPECS: Mapping[str, "dataclasses.Field[Any]"] = {
    spec.name: spec for spec in dataclasses.fields(Settings) if "parse" in spec.metadata
}


def reference() -> list[tuple[str, object, str]]:
    """Name, default and meaning of every setting, for documentation."""
    return [(name, spec.default, str(spec.metadata["doc"])) for name, spec in SPECS.items()]

"""What lies in the store: objects by namespace, read from the master's HTTP interface; samples read back; removal."""

import contextlib
import ctypes
import json
import time
import urllib.parse
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvledger import labels
from kvledger.errors import StoreError
from kvledger.keys import FORMATS, SEED_GROUP, SIGNAL_GROUP, TEST_GROUP, Note, ParsedKey, parse_key, tag_in, tenant_tag
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.master_http import join_address, read_page
from kvledger.mooncake.native import MooncakeClient, escaped
from kvledger.runtime.clock import running_time
from kvledger.settings.config import Settings
from kvledger.settings.storage import ClientSettings

CLEAR_PAUSE_S = 1.0
SMALLEST_BUFFER = 16 << 20


@contextlib.contextmanager
def connected(settings: ClientSettings, *, segment_bytes: int = 0, buffer_bytes: int = 0) -> Iterator[MooncakeClient]:
    """A command's client of the store. Raises as `MooncakeClient.connect`."""
    client = MooncakeClient.connect(
        settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name="kvledger command"
    )
    try:
        yield client
    finally:
        client.close(5.0)


class Run(NamedTuple):
    """Keys that differ only in the block's hash. They share their format, namespace, label, shard and cache group."""

    start: str
    """The text before the "@" of the hash."""
    parsed: ParsedKey
    """The first key."""
    keys: list[str]


class BlockCounts(NamedTuple):
    """The blocks of a namespace. The fields are those of the JSON of `kvledger keys`."""

    ranks: int
    blocks: int
    whole: int
    """Blocks of which every rank's shard is there, of one engine or another: what can be hit."""


@dataclass(slots=True)
class Namespace:
    """Objects of one namespace and key epoch, as engines share them."""

    name: str
    keys: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Keys that belong to no block (`scheduler/conversations/notes.py`)."""
    runs: list[Run] = field(default_factory=list)
    """The same `keys`, run by run."""

    def count_blocks(self) -> BlockCounts:
        # A group with replicated KV has fewer shards, so a block needs only those that are seen at all.
        ranks: dict[tuple[int, int], set[int]] = defaultdict(set)
        by_writer: dict[tuple[str, int, int], list[Run]] = defaultdict(list)
        for run in self.runs:
            ranks[run.parsed.group, run.parsed.shards].add(run.parsed.shard)
            by_writer[run.start.rsplit("@", 2)[0], run.parsed.group, run.parsed.shards].append(run)
        seen: dict[int, set[str]] = defaultdict(set)
        whole: dict[int, set[str]] = defaultdict(set)
        for (_, group, of), runs in by_writer.items():
            shards = Counter(key[len(run.start) :] for run in runs for key in run.keys)
            needed = len(ranks[group, of])
            seen[group].update(shards)
            whole[group].update(block for block, count in shards.items() if count == needed)
        most_ranks = max(map(len, ranks.values()), default=0)
        return BlockCounts(most_ranks, sum(map(len, seen.values())), sum(map(len, whole.values())))


def tags_read_by(settings: Settings) -> tuple[str, ...]:
    """The `tenant_tag` of each kind of key that engines with these settings load. Their own comes first."""
    tag = tenant_tag(settings.tenant_id)
    return (tag, "") if tag and settings.read_tenantless else (tag,)


def by_namespace(keys: Iterable[str], tags: Sequence[str] = ("",)) -> tuple[dict[str, Namespace], int]:
    """Namespaces by name (with the epoch, if there is one), and the number of other keys.

    A named tenant sees the keys with its `tags` as one namespace. The default tenant sees each tenant's own namespaces.
    """
    found: dict[str, Namespace] = {}
    tag, (runs, others) = tags[0], runs_of(keys)
    for run in runs:
        parsed = run.parsed
        if parsed.group in (SEED_GROUP, SIGNAL_GROUP):  # kvledger's, but of no namespace
            continue
        if parsed.group == TEST_GROUP or (tag and tag_in(parsed.namespace) not in tags):
            others += len(run.keys)
            continue
        name = "@".join(filter(None, (parsed.cache_prefix, parsed.namespace.removesuffix(tag))))
        if name not in found:
            found[name] = Namespace(name)
        if parsed.group >= min(Note):
            found[name].notes += run.keys
        else:
            found[name].keys += run.keys
            found[name].runs.append(run)
    return found, others


def runs_of(keys: Iterable[str]) -> tuple[list[Run], int]:
    """kvledger's keys, and the number of other programs' keys. A store has millions of keys, so each run is parsed only once."""
    by_start: dict[str, list[str]] = defaultdict(list)
    runs, others = [], 0
    for key in keys:
        start, _, block_hash = key.rpartition("@")
        try:
            bytes.fromhex(block_hash)
        except ValueError:
            others += 1
        else:
            by_start[start].append(key)
    for start, alike in by_start.items():
        try:
            runs.append(Run(start, parse_key(alike[0]), alike))
        except ValueError:
            others += len(alike)
    return runs, others


def fingerprint_in(namespace: str) -> str:
    """A namespace's name without its cache prefix, its epoch and its tenant."""
    return namespace.removesuffix(tag_in(namespace)).rpartition("@")[2].partition(".")[0]


def sizes(host: str, port: int, keys: list[str]) -> dict[str, int]:
    """Bytes of these objects, by the master. An object that is gone, or is still being written, is left out.

    Raises:
        StoreError: it does not answer.
    """
    query = urllib.parse.quote(",".join(keys), safe=",")
    address = join_address(host, port)
    try:
        answer = json.loads(read_page(address, f"batch_query_keys?keys={query}"))
    except ValueError as error:
        raise StoreError("batch_query_keys", None, f"{address} is no Mooncake master ({error})") from error
    found = {key: _size(one) for key, one in answer["data"].items() if one["ok"]}
    return {key: size for key, size in found.items() if size}


def _size(copies: dict[str, Any]) -> int:
    """Bytes of one object. The master lists its copies by tier, and each copy holds all of it."""
    in_memory = [copy["size_"] for copy in copies.get("values") or ()]
    on_disk = [copy["object_size"] for tier in ("local_disk_values", "disk_values") for copy in copies.get(tier) or ()]
    return int(max(in_memory + on_disk, default=0))


def buffer_for(size_of: dict[str, int]) -> int:
    """Bytes of the client's buffer for `read_back`. Mooncake reads the master's files through that buffer."""
    return max(SMALLEST_BUFFER, 2 * max(size_of.values()))


def read_back(client: StoreClient, size_of: dict[str, int]) -> list[str]:
    """Keys of those objects that the store does not give back whole."""
    lost = []
    for key, size in size_of.items():
        memory = (ctypes.c_char * size)()
        address = ctypes.addressof(memory)
        client.register(address, len(memory))  # RDMA reads only into registered memory
        if client.get([key], [[address]], [[size]]) != [size]:
            lost.append(key)
        client.unregister(address)
    return lost


def key_pattern(namespace: str, tags: Iterable[str]) -> str:
    """A regular expression for the namespace's keys, in each format, with each `tenant_tag` and with any label."""
    # A shard ("r0") follows. Without the "r", a cache prefix would select all of its namespaces.
    return f"^(?:{'|'.join(FORMATS)})@{escaped(namespace)}(?:{'|'.join(tags)}){labels.FIELD}@r"


def remove(client: StoreClient, pattern: str, *, force: bool) -> int:
    """Remove the objects whose keys match, with `force` also those that have a lease. Returns how many were removed.

    Raises:
        StoreError: the store refuses.
    """
    if (count := client.remove_matching(pattern, force=force)) < 0:
        raise StoreError("remove_by_regex", count, "see the master's log")
    return count


def remove_until(
    client: MooncakeClient,
    pattern: str,
    is_done: Callable[[int], bool],
    timeout_s: float,
    *,
    force: bool = False,
) -> int:
    """Repeat `remove` until the time is up. `is_done` gets the number of removed objects, and may end this earlier.

    Without `force`, an object stays while it has a lease, which each lookup gives it for seconds.
    """
    deadline, removed = running_time() + timeout_s, 0
    while True:
        removed += remove(client, pattern, force=force)
        if is_done(removed) or running_time() >= deadline:
            return removed
        time.sleep(min(CLEAR_PAUSE_S, max(0.0, deadline - running_time())))

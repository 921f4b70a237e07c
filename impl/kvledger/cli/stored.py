"""What lies in the store: objects by namespace, read from the master's HTTP interface; samples read back; removal."""

import contextlib
import ctypes
import json
import time
import urllib.parse
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvledger import labels
from kvledger.errors import StoreError
from kvledger.keys import FORMATS, SEED_GROUP, SIGNAL_GROUP, TEST_GROUP, is_note, parse_key, tag_in, tenant_tag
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


@dataclass(slots=True)
class Namespace:
    """Objects of one namespace and key epoch, as engines share them."""

    name: str
    keys: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Keys that belong to no block (`scheduler/conversations/notes.py`)."""
    shards: dict[tuple[int, bytes], Counter[tuple[str, int]]] = field(default_factory=lambda: defaultdict(Counter))
    """By cache group and block hash: how many shards there are, by the key's beginning and by the writer's number of shards."""
    ranks: dict[tuple[int, int], set[int]] = field(default_factory=lambda: defaultdict(set))
    """Shards that are seen at all, by cache group and that number. A group with replicated KV has fewer shards."""

    @property
    def whole(self) -> int:
        """Blocks of which every rank's shard is there, of one engine or another: what can be hit."""
        return sum(
            any(count == len(self.ranks[group, of]) for (_, of), count in counts.items())
            for (group, _), counts in self.shards.items()
        )


def tags_read_by(settings: Settings) -> tuple[str, ...]:
    """The `tenant_tag` of each kind of key that engines with these settings load. Their own comes first."""
    tag = tenant_tag(settings.tenant_id)
    return (tag, "") if tag and settings.read_tenantless else (tag,)


def by_namespace(keys: Iterable[str], tags: Sequence[str] = ("",)) -> tuple[dict[str, Namespace], int]:
    """Namespaces by name (with the epoch, if there is one), and the number of other keys.

    A named tenant sees the keys with its `tags` as one namespace. The default tenant sees each tenant's own namespaces.
    """
    found: dict[str, Namespace] = {}
    tag, others = tags[0], 0
    for key in keys:
        try:
            parsed = parse_key(key)
        except ValueError:  # another program's
            parsed = None
        if parsed is None or parsed.group == TEST_GROUP:
            others += 1
            continue
        if parsed.group in (SEED_GROUP, SIGNAL_GROUP):  # kvledger's, but of no namespace
            continue
        if tag and tag_in(parsed.namespace) not in tags:
            others += 1
            continue
        name = "@".join(part for part in (parsed.cache_prefix, parsed.namespace.removesuffix(tag)) if part)
        space = found.setdefault(name, Namespace(name))
        if is_note(key):
            space.notes.append(key)
            continue
        space.keys.append(key)
        space.shards[parsed.group, parsed.block_hash][key.rsplit("@", 3)[0], parsed.shards] += 1
        space.ranks[parsed.group, parsed.shards].add(parsed.shard)
    return found, others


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

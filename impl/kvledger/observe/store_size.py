"""How large a store an engine needs, and how the store compares with the engine's local prefix cache."""

import logging
import math
from typing import NamedTuple

from kvledger.cache.groups import GroupPlan
from kvledger.errors import without_password
from kvledger.mooncake.host.memory import GIB, grown_size, readable, shared_in_use
from kvledger.observe.store_watch import space_of
from kvledger.settings.storage import Storage

logger = logging.getLogger(__name__)

USABLE = 0.78
"""Mooncake rounds an object with a trailer up by as much as an eighth, and evicts before its memory is full."""
USABLE_ON_DISK = 0.93
ENOUGH = 3
"""A smaller store holds mostly the blocks that the engine still has itself."""
_TOO_SMALL = (
    "kvledger: the store holds about %s tokens, and this engine's cache %s, "
    "so the store adds few hits between restarts; %s"
)


def wanted_bytes(plan: GroupPlan) -> int:
    """The memory that the warning advises, and that `global_segment_size: auto` asks for. It is a multiple of a GiB."""
    return GIB * math.ceil(ENOUGH * plan.num_blocks * plan.stored_bytes / USABLE / GIB)


class StoreSize(NamedTuple):
    """`memory_bytes` is 0 if the size is unknown. `text` is for the start line, and continues "The store"."""

    memory_bytes: float
    text: str


def say_store_size(storage: Storage, plan: GroupPlan, local_bytes: int | None, disk_bytes: float = 0) -> StoreSize:
    """Measures the store in tokens, and warns if it is too small. Waits at most a few seconds.

    `local_bytes` is the memory of the local store, if the engine uses that store.
    """
    space = None if local_bytes else space_of(storage, None)
    tiers = space.capacity if space else {"memory": float(local_bytes or 0)}
    is_quota = space is not None and space.is_quota
    capacity, disk_bytes = tiers["memory"], disk_bytes or tiers.get("disk", 0)
    if not plan.stored_bytes or not plan.groups:
        return StoreSize(capacity, "gets no KV from this engine, which neither saves nor loads")

    has_disk = storage.has_ssd_tier or storage.disk_dir is not None
    own = plan.end(plan.num_blocks)
    wanted = wanted_bytes(plan) // GIB
    if local_bytes:
        remedy = _local_remedy(wanted, local_bytes, has_disk=has_disk, is_auto=storage.settings.has_auto_size)
    elif is_quota:
        remedy = f"raise the quota of the tenant {storage.settings.tenant_id!r} to {wanted} GiB for each such engine"
    else:
        remedy = f"give the store {wanted} GiB for each such engine (global_segment_size of its storage nodes)"
    kind = _describe(storage)
    if not capacity:
        return StoreSize(0, f"has an unknown size ({kind}). This engine's own cache holds {own:,} tokens, so {remedy}")

    held = plan.end(int(USABLE * capacity / plan.stored_bytes))
    memory = readable(capacity)
    text = f"holds about {held:,} tokens in " + (
        f"the tenant's quota of {memory}" if is_quota else f"{memory} of memory"
    )
    if disk_bytes:
        on_disk = plan.end(int(USABLE_ON_DISK * disk_bytes / plan.stored_bytes))
        text += f" and about {on_disk:,} in {readable(disk_bytes)} of disk"
        held = max(held, on_disk)  # the disk also has what is in memory
    if capacity < wanted * GIB and held < ENOUGH * own and (disk_bytes or not has_disk):
        logger.warning(_TOO_SMALL, f"{held:,}", f"{own:,}", remedy)
    return StoreSize(capacity, f"{text} ({kind}). This engine's own cache holds {own:,} tokens")


def _describe(storage: Storage) -> str:
    """Which store this is, where its disk tier is, and what this engine encrypts."""
    store = "local store" if storage.is_local else "Mooncake store"
    disks = []
    if storage.disk_dir:
        disks.append(f"disk tier in {storage.disk_dir}")
    if storage.has_ssd_tier:
        disks.append("Mooncake's SSD tier")
    encryption = "encrypted" if storage.settings.secret_file or storage.store_secrets else "not encrypted"
    if storage.disk_dir and storage.store_secrets and not storage.settings.secret_file:
        encryption += " except in the disk tier"
    return f"{store} at {without_password(storage.master)}, {' and '.join(disks) or 'no disk tier'}, {encryption}"


def _local_remedy(wanted: int, local_bytes: int, *, has_disk: bool, is_auto: bool) -> str:
    """Advises only sizes that end the warning, and only memory that this host has left beside the engine."""
    disk = f"set disk_size to {wanted}GiB" if has_disk else f"add a disk tier of {wanted} GiB or more (disk_dir)"
    if is_auto:
        return f"global_segment_size = 'auto' wants {wanted} GiB, and got no more memory beside the engine, so {disk}"
    size = grown_size(wanted * GIB, local_bytes, has=min(local_bytes, shared_in_use()))
    if size >= wanted * GIB:
        return f"run `kvledger store resize {wanted}GiB`, set global_segment_size to {wanted}GiB or auto, or {disk}"
    remedy = f"it needs {wanted} GiB, which this host's memory cannot spare, so {disk}"
    if size > local_bytes:
        remedy += f". With global_segment_size = 'auto' it gets about {size // GIB} GiB, which helps but is not enough"
    return remedy


def capacities(storage: Storage) -> dict[str, float]:
    """The bytes of each tier of a cluster; empty if its master does not say."""
    return space.capacity if (space := space_of(storage, None)) else {}

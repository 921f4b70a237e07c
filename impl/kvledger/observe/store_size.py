"""How large a store an engine needs, and the start line that compares the store with the engine's own cache."""

import logging
import math

from kvledger.cache.groups import GroupPlan
from kvledger.mooncake.host.memory import GIB, grown_size, shared_in_use
from kvledger.observe.store_watch import space_of
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

USABLE = 0.78
"""Mooncake rounds an object with a trailer up by as much as an eighth, and evicts before its memory is full."""
USABLE_ON_DISK = 0.93
ENOUGH = 3
"""A smaller store holds mostly the blocks that the engine still has itself."""


def wanted_bytes(plan: GroupPlan) -> int:
    """The memory that the warning advises, and that `global_segment_size: auto` asks for. It is a multiple of a GiB."""
    return GIB * math.ceil(ENOUGH * plan.num_blocks * plan.stored_bytes / USABLE / GIB)


def say_store_size(settings: Settings, plan: GroupPlan, local_bytes: int | None, disk_bytes: float = 0) -> float:
    """Returns the bytes of the store's memory, or 0 if they are unknown. Waits at most a few seconds.

    `local_bytes` is the memory of the local store, if the engine uses that store.
    """
    tiers = {"memory": float(local_bytes)} if local_bytes else capacities(settings)
    capacity = tiers.get("memory", 0)
    _say(settings, plan, local_bytes, capacity, disk_bytes or tiers.get("disk", 0))
    return capacity


def _say(settings: Settings, plan: GroupPlan, local_bytes: int | None, capacity: float, disk_bytes: float) -> None:
    has_disk = settings.has_disks or settings.disk_dir is not None
    block_bytes = plan.stored_bytes
    if not block_bytes or not plan.groups:
        return
    own = plan.end(plan.num_blocks)
    wanted = wanted_bytes(plan) // GIB
    remedy = (
        _local_remedy(wanted, local_bytes, has_disk=has_disk, is_auto=settings.has_auto_size)
        if local_bytes
        else f"give the store {wanted} GiB for each such engine (global_segment_size of its memory owners)"
    )
    if not capacity:
        logger.info(
            "kvledger: this engine's cache holds %s tokens, and the store's size is unknown; %s", f"{own:,}", remedy
        )
        return
    held = plan.end(int(USABLE * capacity / block_bytes))
    line = f"the store of {capacity / GIB:.3g} GiB holds about {held:,} tokens, and this engine's cache {own:,}"
    if disk_bytes:  # the disk also has what is in memory
        held = max(held, on_disk := plan.end(int(USABLE_ON_DISK * disk_bytes / block_bytes)))
        line += f"; the store's disk of {disk_bytes / GIB:.4g} GiB holds about {on_disk:,}"
    if capacity >= wanted * GIB or held >= ENOUGH * own or (has_disk and not disk_bytes):
        logger.info("kvledger: %s", line)
    else:
        logger.warning("kvledger: %s, so the store adds few hits between restarts; %s", line, remedy)


def _local_remedy(wanted: int, local_bytes: int, *, has_disk: bool, is_auto: bool) -> str:
    """Advises only memory that this host has left beside the engine."""
    disk = f"set disk_size to {wanted}GiB" if has_disk else "give the store a disk (disk_dir)"
    if is_auto:
        return f"global_segment_size = 'auto' wants {wanted} GiB, and got no more memory beside the engine, so {disk}"
    size = grown_size(wanted * GIB, local_bytes, has=min(local_bytes, shared_in_use())) // GIB
    if size * GIB <= local_bytes:
        return f"this host has no memory for a larger store, so {disk}"
    return f"run `kvledger store resize {size}GiB`, set global_segment_size to {size}GiB or auto, or {disk}"


def capacities(settings: Settings) -> dict[str, float]:
    """The bytes of each tier of a cluster; empty if its master does not say."""
    return space.capacity if (space := space_of(settings, None)) else {}

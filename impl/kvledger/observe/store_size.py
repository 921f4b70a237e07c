"""The start line that says how many tokens the store holds, beside the engine's own cache."""

import logging
import math

from kvledger.cache.groups import GroupPlan
from kvledger.config import Settings
from kvledger.errors import StoreError
from kvledger.mooncake.master_metrics import http_address, read_space

logger = logging.getLogger(__name__)

USABLE = 0.78
"""Mooncake rounds an object with a trailer up by as much as an eighth, and evicts before its memory is full."""
ENOUGH = 3
"""A smaller store holds mostly the blocks that the engine still has itself."""
GIB = 1 << 30


def say_store_size(settings: Settings, plan: GroupPlan, local_bytes: int | None) -> None:
    """`local_bytes` is the size of the local store, if the engine uses that store. Waits at most a few seconds."""
    capacity, block_bytes = local_bytes or _capacity(settings), plan.shard_bytes * plan.num_shards
    if not block_bytes or not plan.groups:
        return
    own = plan.end(plan.num_blocks)
    wanted = math.ceil(ENOUGH * plan.num_blocks * block_bytes / USABLE / GIB)
    remedy = (
        f"run `kvledger store resize {wanted}GiB`, or set global_segment_size to {wanted}GiB before the store starts"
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
    if held >= ENOUGH * own:
        logger.info("kvledger: %s", line)
    else:
        logger.warning("kvledger: %s, so the store adds few hits between restarts; %s", line, remedy)


def _capacity(settings: Settings) -> float:
    try:
        return sum(read_space(address).capacity.values()) if (address := http_address(settings)) else 0
    except StoreError:  # `StoreWatch` says why
        return 0

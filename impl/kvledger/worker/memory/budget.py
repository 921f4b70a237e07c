"""How much staging memory a rank takes. The defaults grow with its objects, and beside a GPU.

Beside a GPU, each batch takes Python's interpreter lock many times, and the model's thread needs that lock. Large batches are
the cure, and they need memory.
"""

from pathlib import Path
from typing import NamedTuple

from kvledger.mooncake.host.memory import memory_available
from kvledger.settings.config import Settings

STAGED_BLOCKS = 8
"""Four for saves and four for loads: one block is copied while another moves, also beside a transfer that hangs."""
RANK_BYTES = 1 << 30
"""For saves, loads and the tiers together."""
TIERS_SHARE = 4
"""The tiers together get a quarter of `RANK_BYTES`."""
HOST_SHARE = 4
"""All ranks together take at most a quarter of the memory that the host, or the container, has left."""
DEVICES = Path("/dev")


class Budget(NamedTuple):
    """A rank's `staging_bytes` and `max_batch_bytes`, and the bytes for the reads of each tier. With 0, a tier takes the least."""

    staging_bytes: int
    batch_bytes: int
    tier_bytes: int = 0


def budget_for(settings: Settings, object_bytes: int) -> Budget:
    """The budget of a rank whose largest object has this size."""
    given = Budget(settings.staging_bytes, settings.max_batch_bytes)
    return _grown(given, settings, Budget(STAGED_BLOCKS * object_bytes, object_bytes))


def beside_gpu(budget: Budget, settings: Settings, ranks: int, *, tiers: int) -> Budget:
    """The budget with larger defaults, if the host has the memory."""
    # Other engines may start at the same time, and vLLM hides even the data parallel engines of a dense model from each other.
    gpus = len(list(DEVICES.glob("nvidia[0-9]*")))
    if memory_available() < HOST_SHARE * max(ranks, gpus) * RANK_BYTES:
        return budget
    for_tier = RANK_BYTES // TIERS_SHARE // max(1, tiers)
    for_others = RANK_BYTES - tiers * for_tier
    if "staging_bytes" in settings.sources:  # an operator who gives less wants to save memory
        return budget._replace(tier_bytes=for_tier if budget.staging_bytes >= for_others else 0)
    return _grown(budget, settings, Budget(for_others, RANK_BYTES // 8, for_tier))


def _grown(budget: Budget, settings: Settings, least: Budget) -> Budget:
    """Defaults grow to these sizes, and values that somebody gave stay."""
    return Budget(
        max(budget.staging_bytes, 0 if "staging_bytes" in settings.sources else least.staging_bytes),
        max(budget.batch_bytes, 0 if "max_batch_bytes" in settings.sources else least.batch_bytes),
        least.tier_bytes,
    )

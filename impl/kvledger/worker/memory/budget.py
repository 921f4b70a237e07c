"""How much staging memory a rank takes by default beside a GPU.

There each batch takes Python's interpreter lock many times, and the model's thread needs that lock. Large batches are the cure,
and they need memory.
"""

from pathlib import Path

from kvledger.mooncake.host.memory import memory_available
from kvledger.settings.config import Settings

RANK_BYTES = 1 << 30
"""For saves, loads and the tiers together."""
TIERS_SHARE = 4
"""The tiers together get a quarter of `RANK_BYTES`."""
HOST_SHARE = 4
"""All ranks together take at most a quarter of the memory that the host, or the container, has left."""
DEVICES = Path("/dev")


def beside_gpu(settings: Settings, ranks: int, *, tiers: int) -> tuple[Settings, int]:
    """The settings with larger defaults, and the bytes for the reads of each tier. 0: a tier takes the least."""
    # Other engines may start at the same time, and vLLM hides even the data parallel engines of a dense model from each other.
    gpus = len(list(DEVICES.glob("nvidia[0-9]*")))
    if memory_available() < HOST_SHARE * max(ranks, gpus) * RANK_BYTES:
        return settings, 0
    for_tier = RANK_BYTES // TIERS_SHARE // max(1, tiers)
    for_others = RANK_BYTES - tiers * for_tier
    if "staging_bytes" in settings.sources:  # an operator who gives less wants to save memory
        return settings, for_tier if settings.staging_bytes >= for_others else 0
    return settings.grown_to(staging_bytes=for_others, max_batch_bytes=RANK_BYTES // 8), for_tier

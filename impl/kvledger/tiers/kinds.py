"""The list of tiers, for the scheduler, the ranks and the commands."""

from collections.abc import Callable

from kvledger.settings.paths import folder_path
from kvledger.settings.storage import Storage
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Tier
from kvledger.tiers.old_store import Join, OldStore


def disk_tier(storage: Storage) -> DiskTier | None:
    """The disk tier, if there is one. Does not touch the disk."""
    if storage.disk_dir is None:
        return None
    settings, root = storage.settings, folder_path(storage.disk_dir)
    return DiskTier(root, settings.disk_size, default_size=storage.default_disk_size, is_fair=settings.fair_disk)


KINDS: list[Callable[[Storage, Join], Tier | None]] = [
    lambda storage, join: OldStore(storage.old_store(), join) if storage.old_master else None,
    lambda storage, _: disk_tier(storage),
]
"""Each makes its tier without waiting, if the process has such a tier. A lookup asks the tiers in this order."""


def tiers_of(storage: Storage, join: Join) -> list[Tier]:
    return [tier for kind in KINDS if (tier := kind(storage, join))]

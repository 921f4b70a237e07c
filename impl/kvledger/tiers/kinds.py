"""The list of tiers, for the scheduler, the ranks and the commands."""

from collections.abc import Callable

from kvledger.settings.config import Settings
from kvledger.settings.paths import folder_path
from kvledger.tiers.disk.tenants import as_seen_by
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Tier
from kvledger.tiers.old_store import Join, OldStore


def disk_tier(settings: Settings) -> DiskTier | None:
    """The disk tier, if `disk_dir` is set. Does not touch the disk."""
    if settings.disk_dir is None:
        return None
    return DiskTier(folder_path(settings.disk_dir), settings.disk_size, default_size=settings.inherited_disk_size)


KINDS: list[Callable[[Settings, Join], Tier | None]] = [
    lambda settings, join: OldStore(settings.of_old_store(), join) if settings.old_master_address else None,
    lambda settings, _: as_seen_by(settings.tenant_id, disk) if (disk := disk_tier(settings)) else None,
]
"""Each makes its tier without waiting, if the settings ask for it. A lookup asks the tiers in this order."""


def tiers_of(settings: Settings, join: Join) -> list[Tier]:
    return [tier for kind in KINDS if (tier := kind(settings, join))]

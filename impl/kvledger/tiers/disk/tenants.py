"""The disk tier as a named tenant sees it: without the files that the default tenant has written (`earlier.py`).

Files of other named tenants need no care, because no key of this tenant leads to them. All tenants share the tier's limit.
"""

import errno
import os
from collections.abc import Iterator, Sequence

from kvledger.keys import DEFAULT_TENANT, is_tenantless
from kvledger.tiers.disk import earlier, layout
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Answer, Entry, Rows


def as_seen_by(tenant_id: str, tier: DiskTier) -> DiskTier:
    if tenant_id == DEFAULT_TENANT:
        return tier
    return TenantDiskTier(tier.root, tier.given_size, default_size=tier.default_size)


class TenantDiskTier(DiskTier):
    """A disk tier that hides the default tenant's files.

    A read looks at the list of `earlier.py` after the file, because the default tenant writes the list before its first
    file.
    """

    _last_read: tuple[object, earlier.Digests | None] = (None, None)
    """A version of the list's file, and its content."""

    def _earlier_files(self) -> earlier.Digests | None:
        try:
            facts = os.stat(f"{self._top}/{layout.EARLIER}")
        except FileNotFoundError:
            return None
        version, digests = self._last_read
        if version != (present := (facts.st_ino, facts.st_size, facts.st_mtime_ns)):
            digests = earlier.read(self._top)
            self._last_read = present, digests
        return digests

    def _hidden(self, keys: Sequence[str]) -> set[str]:
        """The keys whose files can only be the default tenant's."""
        tenantless = list(filter(is_tenantless, keys))
        if not tenantless or (listed := self._earlier_files()) is None:
            return set()
        return {key for key in tenantless if layout.file_name(key) not in listed}

    def has_each(self, keys: Sequence[str]) -> list[bool]:
        found = dict(zip(keys, super().has_each(keys), strict=True))
        hidden = self._hidden([key for key in keys if found[key]])
        return [found[key] and key not in hidden for key in keys]

    def read_each(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        answers = super().read_each(keys, rows)
        hidden = self._hidden(keys)
        absent = FileNotFoundError(errno.ENOENT, "the file belongs to the default tenant")
        return [absent if key in hidden else answer for key, answer in zip(keys, answers, strict=True)]

    def entries(self) -> Iterator[Entry]:
        entries = list(super().entries())
        hidden = self._hidden([entry.key for entry in entries])
        return (entry for entry in entries if entry.key not in hidden)

    def touch(self, key: str, at_ns: int = 0) -> bool:
        return not self._hidden([key]) and super().touch(key, at_ns)

    def supersede(self, key: str) -> bool:
        return not self._hidden([key]) and super().supersede(key)

    def remove(self, key: str) -> bool:
        return not self._hidden([key]) and super().remove(key)

    def clear(self, prefix: str) -> int:
        return self._clear(lambda key: key.startswith(prefix) and not self._hidden([key]))

"""What a file system says of its room. Shared and FUSE file systems give placeholders, which count as unknown."""

import errno
import math
import os
from typing import NamedTuple

MOST_BY_DEFAULT = 256 << 30
"""Also for Mooncake's SSD tier. Its master keeps metadata for each object, and its start reads a file for each object."""
LEFT_FREE = 256 << 20
"""Of the file system, or a twentieth of a small one."""
FULL = (errno.ENOSPC, errno.EDQUOT)
"""A write's own error also shows a quota or a thin volume, which no figure does."""


class Space(NamedTuple):
    """An unknown figure is infinite."""

    free_bytes: float
    left_free_bytes: int
    free_inodes: float

    @classmethod
    def of(cls, path: str | os.PathLike[str]) -> "Space":
        facts = os.statvfs(path)
        knows_bytes = facts.f_blocks > 0 and 0 <= facts.f_bavail <= facts.f_blocks
        knows_inodes = 0 < facts.f_favail <= facts.f_files  # CephFS gives -1 or 0
        return cls(
            free_bytes=facts.f_bavail * facts.f_frsize if knows_bytes else math.inf,
            left_free_bytes=min(LEFT_FREE, facts.f_blocks * facts.f_frsize // 20) if knows_bytes else 0,
            free_inodes=facts.f_favail if knows_inodes else math.inf,
        )

    def default_limit(self, used_bytes: int = 0) -> int:
        """Without `disk_size`. The tier's own files count as room, or the limit would shrink while the tier fills."""
        return int(min(MOST_BY_DEFAULT, (self.free_bytes + used_bytes) / 2))

    @property
    def room(self) -> float:
        """The bytes that the disk tier may still take. Negative if too little is left free."""
        return self.free_bytes - self.left_free_bytes

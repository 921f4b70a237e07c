"""A container's limits, as Linux's control groups show them (versions 1 and 2)."""

import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

CGROUPS = Path("/sys/fs/cgroup")


def groups_of(controller: str, proc: Path, cgroups: Path) -> Iterator[Path]:
    """The folders whose limits hold for this process: its own group, and the groups around that. Some may not exist."""
    groups = proc / "self" / "cgroup"
    for line in groups.read_text(encoding="utf-8").splitlines() if groups.exists() else []:
        _, controllers, group = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root = cgroups / controller if controllers else cgroups
        # A container may see its own group as the root, and be told the host's name for it: then only the root is there.
        parts = PurePosixPath(group).relative_to("/")
        yield from (root / part for part in (parts, *parts.parents))


def usable_cores(proc: Path = Path("/proc"), cgroups: Path = CGROUPS) -> int:
    """The cores that this process may run on, or fewer if its container has a quota."""
    return min([len(os.sched_getaffinity(0)), *filter(None, map(_quota, groups_of("cpu", proc, cgroups)))])


def _quota(group: Path) -> int | None:
    files = [group / name for name in ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")]
    words = [word for file in files if file.is_file() for word in file.read_text(encoding="ascii").split()]
    if len(words) != 2 or not all(word.isdecimal() for word in words):  # "max" and -1 mean no limit
        return None
    return math.ceil(int(words[0]) / int(words[1]))

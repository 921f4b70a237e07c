"""Says whether engines can use a `disk_dir`, and how full it is. It does not wait for long.

It leaves nothing behind, except the mark of a tier in which strangers could write (`runtime/distrust.py`).
"""

import contextlib
import fcntl
import mmap
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path

from kvledger.mooncake.ssd_folder import bucket_files, folders_in
from kvledger.runtime import distrust, trust
from kvledger.runtime.background import LateError, call_within
from kvledger.runtime.clock import real_time
from kvledger.tiers.disk.distance import round_trip_s
from kvledger.tiers.disk.layout import SUBFOLDERS, TOP
from kvledger.tiers.disk.space import FULL, Space
from kvledger.tiers.disk.tier import DiskTier, fill_file, read_file
from kvledger.tiers.disk.usage import OWN_BYTES, PAGE

TIMEOUT_S = 10.0
SEARCH_S = 2.0
"""How long the check looks for files that strangers can write. Engines check each file that they read."""
MEASURED_BYTES = 8 << 20


@dataclass(frozen=True, slots=True)
class State:
    path: str
    limit_bytes: int = 0
    used_bytes: int = 0
    problem: str = ""
    """What is wrong with the disk tier, and the remedy. Empty if nothing is wrong."""
    is_read_only: bool = False


def examine(root: Path, size: int = 0, timeout_s: float = TIMEOUT_S) -> State:
    """`size` is the `disk_size` of a disk tier that no engine has made yet."""
    try:
        return call_within("disk check", lambda: _look(root, size), timeout_s)
    except LateError:
        problem = f"it does not answer within {timeout_s:g} s; repair the disk, or name another disk_dir"
        return State(str(root), size, problem=problem)


def distrust_of_ssd_tier(root: Path) -> str:
    """Why a folder of Mooncake's SSD tier is not trusted, and the remedy. The store itself reports the disk's other faults."""
    try:
        for folder in call_within("disk check", partial(folders_in, root), TIMEOUT_S):
            call_within("disk check", partial(_require_trust, root, folder.name, bucket_files), TIMEOUT_S)
    except OSError as error:
        return str(error) if isinstance(error, trust.UntrustedError) else ""
    return ""


def speed(root: Path) -> str:
    """The round trip of the disk tier's file system, and the speed of one file."""
    try:
        return call_within("disk check", lambda: _try_file(_nearest(root), MEASURED_BYTES), TIMEOUT_S)
    except OSError as error:  # a TimeoutError is one, too
        return f"its speed is unknown ({error.strerror or error})"


def _nearest(root: Path) -> Path:
    """The first engine makes a folder that is missing."""
    return next(path for path in (root / TOP, *(root / TOP).absolute().parents) if os.path.lexists(path))


def _look(root: Path, size: int) -> State:
    nearest = _nearest(root)
    used, problem = 0, ""
    try:
        _require_trust(root, TOP, distrust.all_entries)
        space = Space.of(nearest)
        if nearest == root / TOP:
            used, size = DiskTier(root, is_checked=False).usage()
        size = size or space.default_limit()
        if DiskTier(root).is_read_only():
            return State(str(root), size, used, is_read_only=True)
        if space.room + max(0, used - OWN_BYTES) < 0:  # the disk tier's old files make room for new files
            problem = "its file system is full; free some space there, or name another disk_dir"
        elif space.free_inodes <= SUBFOLDERS:
            problem = "its file system has too few free inodes; name another disk_dir"
        else:
            _try_file(nearest, PAGE)
    except trust.UntrustedError as error:
        problem = str(error)
    except OSError as error:
        remedy = (
            "free some space, raise the quota" if error.errno in FULL else "make it a writable directory with flock"
        )
        problem = f"nothing can be written at {nearest} ({error.strerror}); {remedy}, or name another disk_dir"
    return State(str(root), size, used, problem)


def _require_trust(root: Path, name: str, entries: distrust.Search) -> None:
    """Raises UntrustedError if this user's processes would not use the folder `name` of the directory."""

    def search(folder: str) -> Iterator[distrust.Seen]:
        deadline = real_time() + SEARCH_S
        return takewhile(lambda _: real_time() < deadline, entries(folder))

    with contextlib.suppress(FileNotFoundError), trust.Walk() as walk:
        distrust.check(walk, root, name, search)


def _try_file(directory: Path, size: int) -> str:
    """Lock, write and read a file as an engine does, and say how fast that was."""
    row = memoryview(mmap.mmap(-1, size))
    row[:] = os.urandom(size)
    with tempfile.NamedTemporaryFile(dir=directory, buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        begun = real_time()
        fill_file(file.fileno(), row, size)
        os.fdatasync(file.fileno())
        written = real_time()
        read_file(file.fileno(), row)
        read = real_time()
    return (
        f"round trip {1000 * round_trip_s(directory, tries=9):.2f} ms; a test file was written at "
        f"{size / (written - begun) / 1e6:,.0f} MB/s and read at {size / (read - written) / 1e6:,.0f} MB/s"
    )

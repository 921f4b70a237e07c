"""Says whether engines can write a `disk_dir`, and how full it is. It leaves nothing behind, and does not wait for long."""

import os
import shutil
import tempfile
from concurrent.futures import wait
from dataclasses import dataclass
from pathlib import Path

from kvledger.background import call_in_thread
from kvledger.disk.folder import Folder
from kvledger.disk.layout import TOP
from kvledger.disk.limit import default_limit

TIMEOUT_S = 10.0
NEARLY_FULL_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class State:
    path: str
    limit_bytes: int = 0
    used_bytes: int = 0
    problem: str = ""
    """What is wrong with the folder, and the remedy. Empty if nothing is wrong."""


def examine(root: Path, size: int = 0, timeout_s: float = TIMEOUT_S) -> State:
    """`size` is the `disk_size` of a folder that no engine has made yet."""
    check = call_in_thread("disk check", lambda: _look(root, size))
    if not wait([check], timeout_s).done:
        problem = f"it does not answer within {timeout_s:g} s; repair the disk, or name another disk_dir"
        return State(str(root), size, problem=problem)
    return check.result()


def _look(root: Path, size: int) -> State:
    # The first engine makes a folder that is missing.
    nearest = next(path for path in (root / TOP, *(root / TOP).absolute().parents) if os.path.lexists(path))
    used, problem = 0, ""
    try:
        free = shutil.disk_usage(nearest).free
        if nearest == root / TOP:
            used, size = Folder(root).usage()
        size = size or default_limit(free)
        with tempfile.TemporaryFile(dir=nearest, buffering=0) as file:
            file.write(b"\n")
        if free < NEARLY_FULL_BYTES:
            problem = "its file system is full; make room there, or name another disk_dir"
    except OSError as error:
        problem = f"nothing can be written at {nearest} ({error.strerror}); make it a writable folder, or name another disk_dir"
    return State(str(root), size, used, problem)

"""Checks whether engines can write a `disk_dir`. The check leaves nothing behind, and does not wait for a disk that hangs."""

import os
import shutil
import tempfile
from concurrent.futures import wait
from pathlib import Path

from kvledger.background import call_in_thread
from kvledger.disk.layout import TOP

TIMEOUT_S = 10.0
NEARLY_FULL_BYTES = 16 << 20


def problem(root: Path, timeout_s: float = TIMEOUT_S) -> str:
    """What is wrong with the folder, and the remedy. Empty if nothing is wrong."""
    check = call_in_thread("disk check", lambda: _try_writing(root))
    if not wait([check], timeout_s).done:
        return f"it does not answer within {timeout_s:g} s; repair the disk, or name another disk_dir"
    return check.result()


def _try_writing(root: Path) -> str:
    # The first engine makes a folder that is missing.
    nearest = next(path for path in (root / TOP, *(root / TOP).absolute().parents) if os.path.lexists(path))
    try:
        with tempfile.TemporaryFile(dir=nearest, buffering=0) as file:
            file.write(b"\n")
        if shutil.disk_usage(nearest).free < NEARLY_FULL_BYTES:
            return "its file system is full; make room there, or name another disk_dir"
    except OSError as error:
        return f"nothing can be written at {nearest} ({error.strerror}); make it a writable folder, or name another disk_dir"
    return ""

"""The files of a disk tier, seen from outside: wait for them, and take them out of the page cache."""

import contextlib
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from kvledger.cache.packed_size import SHARE
from kvledger.keys import PACKED

SMALLEST_OBJECT = 64 << 10
"""Smaller files are records, locks or the objects of a self-test."""
WAIT_S = 120.0


def wait_until(condition: Callable[[], bool], what: str, pause_s: float = 0.05) -> None:
    """Raises TimeoutError, which names `what`."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {WAIT_S:g} s for {what}")
        time.sleep(pause_s)


def object_files(folder: Path) -> dict[Path, int]:
    """The files with KV anywhere below the folder, and their sizes."""
    sizes = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            path = Path(parent, name)
            with contextlib.suppress(FileNotFoundError):  # a temporary file has been renamed
                sizes[path] = path.stat().st_size
    return {path: size for path, size in sizes.items() if size >= SMALLEST_OBJECT}


def await_new_files(folder: Path, before: dict[Path, int], new_bytes: int) -> list[Path]:
    """Wait until new files hold about so many bytes of KV and no longer change. Returns these files."""
    new: dict[Path, int] = {}

    def complete() -> bool:
        nonlocal new
        earlier = new
        new = {path: size for path, size in object_files(folder).items() if path not in before}
        kv_bytes = (size / SHARE if path.name.startswith(f"kvl{PACKED}@") else size for path, size in new.items())
        return new == earlier and sum(kv_bytes) >= new_bytes

    wait_until(complete, f"{new_bytes:,} bytes of new files in {folder}", pause_s=0.1)
    return sorted(new)


def drop_pages(files: Iterable[Path]) -> None:
    """Write the files to the disk, and remove their pages from the page cache."""
    for path in files:
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def make_cold(files: list[Path]) -> None:
    """Read the files once, and drop their pages. If the host of a virtual machine caches files, it then does so for all."""
    drop_pages(files)
    buffer = bytearray(4 << 20)
    for path in files:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass
    drop_pages(files)

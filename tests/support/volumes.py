"""Real volumes that are small or read-only."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest


@contextlib.contextmanager
def mounted(place: Path, *arguments: str | Path) -> Iterator[Path]:
    """`arguments` are those of `mount`, without the mount point."""
    place.mkdir(exist_ok=True)
    if subprocess.run(["mount", *arguments, place], check=False).returncode:
        pytest.skip("needs the right to mount")
    try:
        yield place
    finally:
        subprocess.run(["umount", "--lazy", place], check=True)


def small_volume(place: Path, size: int, inodes: int = 10**6) -> contextlib.AbstractContextManager[Path]:
    return mounted(place, "-t", "tmpfs", "-o", f"size={size},nr_inodes={inodes}", "none")


def read_only_view(source: Path, place: Path) -> contextlib.AbstractContextManager[Path]:
    """`source` stays writable, as for another host."""
    return mounted(place, "-o", "bind,ro", source)

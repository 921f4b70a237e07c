"""Reads `disk_dir` as people write it, and says what is wrong with the place."""

import re
from pathlib import Path
from urllib.parse import unquote

IN_MEMORY = ("tmpfs", "ramfs")
NETWORKED = ("nfs", "ceph", "lustre", "cifs", "smb", "gpfs", "beegfs", "weka", "fuse.", "9p", "virtiofs")
"""The beginnings of types in /proc/self/mounts."""
_MOUNTS = Path("/proc/self/mounts")
_SCHEME = re.compile(r"[A-Za-z][\w+.-]*://")
_LIST = re.compile(r"^\s*\[|[,;:]\s*(/|~/)")


def folder_path(text: str) -> Path:
    """The absolute path that `disk_dir` names. Does not touch the disk. Raises ValueError with the remedy."""
    if local := re.fullmatch(r"file:(?://(?:localhost)?)?(/(?!/).*)", text):
        text = unquote(local[1])
    elif _SCHEME.match(text):
        raise ValueError("name a directory of this host, such as /mnt/ssd/kvledger; mount a remote volume first")
    if _LIST.search(text):
        raise ValueError("name one directory; to use several disks, join them in one file system (RAID 0 or LVM)")
    try:
        return Path(text).expanduser().absolute()
    except RuntimeError as error:
        raise ValueError("this home directory is unknown; write the whole path") from error


def warnings(path: Path, mounts: Path = _MOUNTS) -> list[str]:
    """One line for each thing that makes this a bad place for the disk tier."""
    kind = _file_system(path.resolve(), mounts)
    if kind in IN_MEMORY:
        return [
            f"disk_dir = {path} is in memory ({kind}), so it takes RAM and a reboot empties it; name a directory on a disk"
        ]
    if kind == "overlay":
        return [f"disk_dir = {path} is inside the container, so it ends with the container; mount a volume there"]
    return []


def is_networked(path: Path) -> bool:
    return _file_system(path.resolve(), _MOUNTS).startswith(NETWORKED)


def _file_system(path: Path, mounts: Path) -> str:
    """The type of the file system that has this path; empty if it is unknown."""
    try:
        rows = [line.split() for line in mounts.read_text(errors="replace").splitlines()]
    except OSError:
        return ""
    kinds = {Path(row[1].replace("\\040", " ")): row[2] for row in rows if len(row) > 2}
    return next((kinds[folder] for folder in (path, *path.parents) if folder in kinds), "")

"""Says which kind of file system a path is on, and what is wrong with that place for `disk_dir`."""

from pathlib import Path

IN_MEMORY = ("tmpfs", "ramfs")
NETWORKED = ("nfs", "ceph", "lustre", "cifs", "smb", "gpfs", "beegfs", "weka", "fuse.", "9p", "virtiofs")
"""The beginnings of types in /proc/self/mounts."""
_LOCAL = (*IN_MEMORY, "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "xfs", "zfs")
_MOUNTS = Path("/proc/self/mounts")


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


def is_local(path: Path) -> bool:
    """Whether no other host can write here. An unknown file system is neither local nor networked."""
    return _file_system(path.resolve(), _MOUNTS) in _LOCAL


def is_mount_point(path: Path) -> bool:
    """Unlike `os.path.ismount`, this knows bind mounts, and is not fooled by a subvolume, which any user can make."""
    return path == path.parent or path in _kinds(_MOUNTS)


def _file_system(path: Path, mounts: Path) -> str:
    """The type of the file system that has this path; empty if it is unknown."""
    kinds = _kinds(mounts)
    return next((kinds[folder] for folder in (path, *path.parents) if folder in kinds), "")


def _kinds(mounts: Path) -> dict[Path, str]:
    """The type of the file system at each mount point."""
    try:
        rows = [line.split() for line in mounts.read_text(errors="replace").splitlines()]
    except OSError:
        return {}
    return {Path(row[1].replace("\\040", " ")): row[2] for row in rows if len(row) > 2}

"""Reads the path of a directory, such as `disk_dir`, as people write it."""

import re
from pathlib import Path
from urllib.parse import unquote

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

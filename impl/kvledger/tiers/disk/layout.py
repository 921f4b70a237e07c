"""Format 1 of the disk tier: where the file of a key lies.

    kvledger-files-1/
        00/ … ff/     the objects; the CRC-32 of the key chooses the subfolder
        new/          files that are being written
        prefixes/     the text of each `cache_prefix`, under its digest
        usage         the limit and the counters (`usage.py`)
        not-adopted   only while the tier is distrusted (`runtime/distrust.py`)
        *.lock        see `DiskTier.clearing` and `last_sweep`

A file's name is its key. Users' text must never become a path, so a digest stands in the place of `cache_prefix`.
"""

import hashlib
import os
import re
import zlib
from functools import lru_cache
from pathlib import Path

TOP = "kvledger-files-1"
NEW, PREFIXES = "new", "prefixes"
SUBFOLDERS = 256
_OBJECT = re.compile(r"(kvl\d+)@(?:([0-9a-f]{32})@)?([\w.-]+@r\d+(?:of\d+)?@g\d+@[0-9a-f]+)", re.ASCII)


def cache_prefix_of(key: str) -> str:
    """The users' text in a key."""
    return "@".join(key.split("@")[1:-4])


@lru_cache(maxsize=64)
def digest(cache_prefix: str) -> str:
    return hashlib.sha256(cache_prefix.encode(errors="surrogatepass")).hexdigest()[:32]


def file_name(key: str) -> str:
    """Raises ValueError if `key` is not the key of a KV block."""
    parts = key.split("@")
    name = key if len(parts) <= 5 else "@".join([parts[0], digest(cache_prefix_of(key)), *parts[-4:]])
    if not _OBJECT.fullmatch(name):
        raise ValueError(f"not a kvledger object key: {key!r}")
    return name


def subfolder_of(key: str) -> int:
    return zlib.crc32(key.encode(errors="surrogatepass")) % SUBFOLDERS


def key_of(name: str, top: str, prefixes: dict[str, str]) -> str:
    """The key of an object's file. `prefixes` remembers the texts that were read. A lost text is shown as its digest."""
    parts = name.split("@")
    if len(parts) == 5:
        return name
    if parts[1] not in prefixes:
        try:
            text = Path(top, PREFIXES, parts[1]).read_bytes().decode(errors="replace")
        except FileNotFoundError:
            text = parts[1]
        prefixes[parts[1]] = text
    return "@".join([parts[0], prefixes[parts[1]], *parts[2:]])


def files_in(top: str, subfolder: int) -> list[os.DirEntry[str]]:
    """The files that kvledger wrote in one subfolder. Nothing else is ever counted or deleted."""
    try:
        with os.scandir(f"{top}/{subfolder:02x}") as files:
            return [file for file in files if _OBJECT.fullmatch(file.name) and file.is_file(follow_symlinks=False)]
    except FileNotFoundError:
        return []

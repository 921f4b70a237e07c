"""Format 1 of the folder: where the file of a key lies, and who may use the files.

    kvledger-files-1/
        00/ … ff/     the objects; the CRC-32 of the key chooses the subfolder
        new/          files that are being written
        prefixes/     the text of each `cache_prefix`, under its digest
        usage         the limit and the counters (`limit.py`)
        *.lock        see `Folder.clearing`

A file's name is its key. Users' text must never become a path, so a digest stands in the place of `cache_prefix`.
"""

import contextlib
import hashlib
import os
import re
import stat
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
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


def objects_in(top: str, subfolder: int) -> Iterator[tuple[os.DirEntry[str], os.stat_result]]:
    """The files that kvledger wrote in one subfolder. Nothing else is ever counted or deleted."""
    try:
        files = os.scandir(f"{top}/{subfolder:02x}")
    except FileNotFoundError:
        return
    with files:
        for file in files:
            if _OBJECT.fullmatch(file.name) and file.is_file(follow_symlinks=False):
                try:
                    facts = file.stat(follow_symlinks=False)
                except FileNotFoundError:  # another process has just deleted the file
                    continue
                yield file, facts


@dataclass(frozen=True, slots=True)
class Access:
    """Whoever may write `disk_dir` may also read and write what kvledger puts there. Nobody else may."""

    folder_mode: int
    group: int

    @classmethod
    def of(cls, root: Path) -> "Access":
        facts, mode = root.stat(), 0o700
        if facts.st_mode & stat.S_ISVTX:  # a place such as /tmp, in which users keep their files from each other
            return cls(mode, -1)
        if facts.st_mode & stat.S_IWGRP:
            mode |= stat.S_ISGID | 0o070
        if facts.st_mode & stat.S_IWOTH:
            mode |= 0o077
        return cls(mode, facts.st_gid if mode & stat.S_ISGID else -1)

    def make_folder(self, path: str) -> None:
        """An existing folder stays as it is."""
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            return
        with contextlib.suppress(PermissionError):  # this user is not in the group, or the file system has no owners
            os.chown(path, -1, self.group)
        with contextlib.suppress(PermissionError):
            os.chmod(path, self.folder_mode)

    def create(self, path: str, flags: int = os.O_RDWR) -> int:
        """Open a new file, whatever the process's umask is. Raises FileExistsError."""
        file = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o600)
        if self.folder_mode & 0o077:
            with contextlib.suppress(PermissionError):
                os.fchmod(file, self.folder_mode & 0o666)
        return file

    def open_or_create(self, path: str) -> int:
        with contextlib.suppress(FileNotFoundError):
            return os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        try:
            return self.create(path)
        except FileExistsError:
            return os.open(path, os.O_RDWR | os.O_NOFOLLOW)

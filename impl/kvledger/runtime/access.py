"""Decides who may use the disk tier's files: whoever may write `disk_dir`, and nobody else."""

import contextlib
import os
import stat
import struct
from dataclasses import dataclass
from pathlib import Path

_ACL = "system.posix_acl_access"
_ACL_HEAD_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
"""Tag, permissions and id, as Linux gives them (acl(5))."""
_ACL_OWNER, _ACL_MASK, _ACL_OTHERS = 0x01, 0x10, 0x20
_WRITE = 0o2


@dataclass(frozen=True, slots=True)
class Access:
    """The mode, owner and ACL that the disk tier's new files and folders get. An id of -1 leaves the creator's."""

    folder_mode: int = 0o700
    group: int = -1
    owner: int = -1
    acl: bytes = b""

    @classmethod
    def of(cls, root: Path) -> "Access":
        facts, mode = root.stat(), 0o700
        if facts.st_mode & stat.S_ISVTX:  # a place such as /tmp, in which users keep their files from each other
            return cls()
        owner = facts.st_uid if os.geteuid() == 0 and facts.st_uid != 0 else -1  # root must not lock the owner out
        with contextlib.suppress(OSError):  # with an ACL, the group's bits are only a mask
            return cls(mode | stat.S_ISGID, facts.st_gid, owner, os.getxattr(root, _ACL))
        if facts.st_mode & stat.S_IWGRP:
            mode |= stat.S_ISGID | 0o070
        if facts.st_mode & stat.S_IWOTH:
            mode |= 0o077
        return cls(mode, facts.st_gid if mode & stat.S_ISGID else -1, owner)

    def make_folder(self, path: str) -> None:
        """An existing folder stays as it is."""
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            return
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            with contextlib.suppress(
                PermissionError
            ):  # this user is not in the group, or the file system has no owners
                os.fchown(folder, -1, self.group)
            self._grant(folder, self.folder_mode)
        finally:
            os.close(folder)

    def create(self, path: str, flags: int = os.O_RDWR) -> int:
        """Open a new file, whatever the process's umask is. Raises FileExistsError."""
        file = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            self._grant(file, self.folder_mode & 0o666)
        except OSError:
            os.close(file)
            raise
        return file

    def open_or_create(self, path: str, flags: int) -> int:
        with contextlib.suppress(FileNotFoundError):
            return os.open(path, flags | os.O_NOFOLLOW)
        try:
            return self.create(path)
        except FileExistsError:
            return os.open(path, flags | os.O_NOFOLLOW)

    def _grant(self, file: int, mode: int) -> None:
        with contextlib.suppress(PermissionError):
            if mode != 0o600:
                os.fchmod(file, mode)
            if self.acl:
                os.setxattr(file, _ACL, _only_writers(self.acl, mode >> 6 & 0o7))
        if self.owner >= 0:
            with contextlib.suppress(OSError):  # a container may not know that user
                os.fchown(file, self.owner, -1)


def _only_writers(acl: bytes, permissions: int) -> bytes:
    """Whoever may write by this ACL gets `permissions`, and everybody else none."""
    entries = list(_ACL_ENTRY.iter_unpack(acl[_ACL_HEAD_BYTES:]))
    mask = next((given for tag, given, _ in entries if tag == _ACL_MASK), 0o7)
    granted = acl[:_ACL_HEAD_BYTES]
    for tag, given, who in entries:
        in_effect = given if tag == _ACL_OTHERS else given & mask
        is_granted = tag in (_ACL_OWNER, _ACL_MASK) or in_effect & _WRITE
        granted += _ACL_ENTRY.pack(tag, permissions if is_granted else 0, who)
    return granted

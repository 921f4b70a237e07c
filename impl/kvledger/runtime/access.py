"""Decides who may use the disk tier's files: whoever may write `disk_dir` as its owner, through its group or by its ACL.

That everybody may write it is no consent to share.
"""

import contextlib
import errno
import os
import stat
import struct
from dataclasses import dataclass
from typing import NamedTuple, Protocol

ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
_ACL_HEAD_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
"""Tag, permissions and id, as Linux gives them (acl(5))."""
_ACL_OWNER, _ACL_USER, _ACL_OWN_GROUP, _ACL_GROUP, _ACL_MASK = 0x01, 0x02, 0x04, 0x08, 0x10
_WRITE = 0o2


class Owned(Protocol):
    """The owner and the group of an entry, as `os.stat` gives them."""

    @property
    def st_uid(self) -> int: ...

    @property
    def st_gid(self) -> int: ...


class AclWriters(NamedTuple):
    """The users and groups that an ACL names and lets write, and whether the entry's own group may write."""

    users: set[int]
    groups: set[int]
    by_own_group: bool


@dataclass(frozen=True, slots=True)
class Access:
    """The mode, owner and ACL that the disk tier's new files and folders get. An id of -1 leaves the creator's."""

    folder_mode: int = 0o700
    group: int = -1
    owner: int = -1
    acl: bytes = b""
    """Only those who may use the files have any permission in it."""

    @classmethod
    def of(cls, root: str | os.PathLike[str]) -> "Access":
        facts, mode = os.stat(root), 0o700
        if facts.st_mode & stat.S_ISVTX:  # a place such as /tmp, in which users keep their files from each other
            return cls()
        owner = facts.st_uid if os.geteuid() == 0 and facts.st_uid != 0 else -1  # root must not lock the owner out
        # Mode 0777 lets the group write only because everybody may. Kubernetes' `fsGroup` adds the setgid bit.
        names_group = bool(facts.st_mode & stat.S_ISGID or not facts.st_mode & stat.S_IWOTH)
        with contextlib.suppress(OSError):  # with an ACL, the group's bits are only a mask
            acl = _only_writers(os.getxattr(root, ACL), with_own_group=names_group)
            return cls(mode | stat.S_ISGID, facts.st_gid, owner, acl)
        if facts.st_mode & stat.S_IWGRP and names_group:
            return cls(mode | stat.S_ISGID | 0o070, facts.st_gid, owner)
        return cls(owner=owner)

    def sharers(self) -> tuple[set[int], set[int]]:
        """The users and the groups who may use the files beside their owner."""
        users, groups, by_own_group = writers_in(self.acl)
        if self.folder_mode & stat.S_IWGRP or by_own_group:
            groups.add(self.group)
        return users, groups

    def includes_this_process(self) -> bool:
        users, groups = self.sharers()
        return os.geteuid() in users or not groups.isdisjoint([os.getegid(), *os.getgroups()])

    def may_have_made(self, facts: Owned) -> bool:
        """Whether an entry may be from somebody who shares the files. A container does not know the members of a group."""
        users, groups = self.sharers()
        return facts.st_uid in users or facts.st_gid in groups or bool(groups - {self.group})

    def restrict(self, path: str, *, is_folder: bool) -> None:
        """Give an existing file or folder the permissions of a new one, unless it is another user's."""
        for name in (ACL, DEFAULT_ACL):
            with contextlib.suppress(OSError):  # it has none, or the file system has no ACLs
                os.removexattr(path, name)
        self._permit(path, self.folder_mode if is_folder else self.folder_mode & 0o666)

    def make_folder(self, path: str) -> None:
        """An existing folder stays as it is."""
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            return
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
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

    def _permit(self, file: int | str, mode: int) -> None:
        acl = self.acl
        if self.group >= 0 and os.stat(file).st_gid != self.group:
            try:
                os.chown(file, -1, self.group)
            except OSError:  # this user is not in the group, and the entry's own group must not write in its place
                mode, acl = mode & ~0o070, acl and _only_writers(acl, with_own_group=False)
        with contextlib.suppress(PermissionError):
            os.chmod(file, mode)
            if acl:
                os.setxattr(file, ACL, _with_permissions(acl, mode))

    def _grant(self, file: int, mode: int) -> None:
        if mode != 0o600 or self.acl:
            self._permit(file, mode)
        if self.owner >= 0:
            with contextlib.suppress(OSError):  # a container may not know that user
                os.fchown(file, self.owner, -1)


def acl_of(path: str, name: str = ACL) -> bytes:
    """Empty if there is none."""
    try:
        return os.getxattr(path, name)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            raise
        return b""


def writers_in(acl: bytes) -> AclWriters:
    """The mask is not applied: it equals the group's bits of the mode."""
    writers = [(tag, who) for tag, given, who in _entries(acl) if given & _WRITE]
    users, groups = ({who for tag, who in writers if tag == kind} for kind in (_ACL_USER, _ACL_GROUP))
    return AclWriters(users, groups, any(tag == _ACL_OWN_GROUP for tag, _ in writers))


def _entries(acl: bytes) -> list[tuple[int, int, int]]:
    return list(_ACL_ENTRY.iter_unpack(acl[_ACL_HEAD_BYTES:]))


def _only_writers(acl: bytes, *, with_own_group: bool) -> bytes:
    """The users and groups who may write by this ACL get all permissions, and everybody else none."""
    mask = next((given for tag, given, _ in _entries(acl) if tag == _ACL_MASK), 0o7)
    granted = acl[:_ACL_HEAD_BYTES]
    for tag, given, who in _entries(acl):
        is_named = tag in (_ACL_USER, _ACL_GROUP) or (tag == _ACL_OWN_GROUP and with_own_group)
        is_granted = tag in (_ACL_OWNER, _ACL_MASK) or (is_named and given & mask & _WRITE)
        granted += _ACL_ENTRY.pack(tag, 0o7 if is_granted else 0, who)
    return granted


def _with_permissions(acl: bytes, mode: int) -> bytes:
    """Whoever has a permission in this ACL gets those that the mode gives the owner."""
    entries = (_ACL_ENTRY.pack(tag, given & mode >> 6, who) for tag, given, who in _entries(acl))
    return acl[:_ACL_HEAD_BYTES] + b"".join(entries)

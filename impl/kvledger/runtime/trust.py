"""Decides whether a directory may hold KV: only if no stranger owns it or any directory on the way to it.

This user and root are trusted. So is the owner of a mount point, because only root can choose that owner, and a container's
volumes belong to users of the host. Anybody else must share the directory through a group or an ACL (`access.py`).

A directory that everybody may write is allowed on the way, because many volumes are like that. A stranger can then replace what
is in it at any time, so `DiskTier` compares `identity` before each use.
"""

import contextlib
import errno
import os
import shlex
import stat
import tempfile
from pathlib import Path
from typing import Self

from kvledger.runtime import place
from kvledger.runtime.access import Access

_MOST_LINKS = 40

Identity = tuple[int, ...]


class UntrustedError(ConnectionError):
    """Names the path, the cause and the remedy. As after any ConnectionError, a tier is unavailable until it is repaired."""


class ForeignFolderError(UntrustedError):
    """A stranger owns a folder that kvledger would have made. The walk has entered it. `cause` lacks the remedy."""

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(f"{cause}. {remedy}")
        self.cause = cause


def identity(facts: os.stat_result) -> Identity:
    """Changes if a directory is replaced, given away or opened to others. A new directory may get an old one's inode."""
    return facts.st_dev, facts.st_ino, facts.st_uid, facts.st_gid, facts.st_mode


def path_of(descriptor: int) -> str:
    """A path that leads to this open directory, whatever happens to its name."""
    return f"/proc/self/fd/{descriptor}"


def check(root: Path) -> None:
    """Raises UntrustedError unless `root` is trusted as far as it exists. Changes nothing."""
    with contextlib.suppress(FileNotFoundError), Walk() as walk:
        walk.enter(root.absolute())


class Walk:
    """Follows a path one name at a time, and checks each step. It keeps the last directory open, so no step can be swapped.

    Each method may raise OSError. Root may walk for another `user`.
    """

    def __init__(self, user: int | None = None) -> None:
        self.path = Path("/")
        self.is_exposed = False
        """Whether others may rename a directory on the way."""
        self._user = os.geteuid() if user is None else user
        self.owners = {0, self._user}
        """The users who are trusted so far."""
        self._here = os.open("/", os.O_PATH)
        self.facts = os.fstat(self._here)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._here)

    @property
    def here(self) -> str:
        return path_of(self._here)

    @property
    def is_read_only(self) -> bool:
        return bool(os.fstatvfs(self._here).f_flag & os.ST_RDONLY)

    def fellows(self) -> Access:
        """Who else may own an entry of this directory.

        Where everybody may write, anybody can make an entry that looks like a member's. The exception is a volume with
        Kubernetes' `fsGroup`, which only the pods that mount it can reach.
        """
        access = Access.of(self.here)
        if not self.facts.st_mode & stat.S_IWOTH:
            return access
        has_fs_group = access.group > 0 and self._includes_us(access) and place.is_mount_point(self.path)
        return access if has_fs_group else Access()

    def trusts(self, facts: os.stat_result, fellows: Access) -> bool:
        """Whether an entry may have this owner."""
        return facts.st_uid in self.owners or fellows.may_have_made(facts)

    def enter_own(self, folder: str) -> None:
        """Go into a folder that kvledger has made here, for any of the users who share this directory."""
        self.enter(Path(folder), self.fellows())

    def enter(self, path: Path, fellows: Access | None = None) -> None:
        names, links = list(path.parts), 0
        while names:
            name, parent = names.pop(0), self.facts
            there = Path(os.path.normpath(self.path / name))
            mode = 0 if name.startswith("/") else parent.st_mode
            self.is_exposed |= bool(mode & 0o022) and not mode & stat.S_ISVTX
            try:
                entry = os.lstat(name, dir_fd=self._here)
                if stat.S_ISLNK(entry.st_mode):
                    names[:0] = Path(os.readlink(name, dir_fd=self._here)).parts
                else:
                    self._move(os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self._here), there)
            except OSError as error:
                raise OSError(error.errno, error.strerror, str(there)) from None
            if not stat.S_ISLNK(entry.st_mode):
                self._admit(fellows, anybody_could_make_it=bool(mode & stat.S_IWOTH))
                continue
            if mode & 0o022 and entry.st_uid not in self.owners and entry.st_uid != self._own_id():
                raise UntrustedError(
                    f"the link {there} belongs to user {entry.st_uid}, who could read or forge the KV. "
                    f"Name the directory itself, or delete the link: sudo rm {shlex.quote(str(there))}"
                )
            if (links := links + 1) > _MOST_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(there))
            fellows = None

    def read(self, name: str) -> bytes:
        """The content of a file of this directory. Raises UntrustedError if a stranger may have written it."""
        file = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self._here)
        try:
            facts = os.fstat(file)
            is_shared = facts.st_gid == Access.of(self.here).group
            if not stat.S_ISREG(facts.st_mode):
                cause = "is no regular file"
            elif not (self.trusts(facts, self.fellows()) or facts.st_uid == self._own_id()):
                cause = f"belongs to user {facts.st_uid}"
            elif facts.st_mode & (stat.S_IWOTH if is_shared else stat.S_IWOTH | stat.S_IWGRP):
                cause = "can be written by other users"
            else:
                return Path(path_of(file)).read_bytes()
        finally:
            os.close(file)
        raise UntrustedError(f"{self.path / name} {cause}, so it may be forged")

    def _move(self, descriptor: int, path: Path) -> None:
        os.close(self._here)
        self._here, self.path, self.facts = descriptor, path, os.fstat(descriptor)

    def _admit(self, fellows: Access | None, *, anybody_could_make_it: bool) -> None:
        """Trust the owner of the directory that was just entered, or raise."""
        owner = self.facts.st_uid
        is_guess = (
            fellows is not None and self._user != os.geteuid()
        )  # good enough on the way, but not for the KV's folder
        if not (
            self.trusts(self.facts, fellows or Access())
            or place.is_mount_point(self.path)
            or (not anybody_could_make_it and (self.is_read_only or (not is_guess and self._is_shared_with_us())))
            or owner == self._own_id()
        ):
            path = shlex.quote(str(self.path))
            cause = f"{self.path} belongs to user {owner}, who could read or forge the KV"
            if fellows is not None:
                raise ForeignFolderError(cause, f"Delete it with `sudo rm -r {path}`, or name another directory")
            # Not recursive: the files in it must still pass their own check.
            raise UntrustedError(f"{cause}. Name another directory, or take it over: sudo chown {self._user} {path}")
        self.owners.add(owner)

    def _is_shared_with_us(self) -> bool:
        return not self.facts.st_mode & stat.S_IWOTH and self._includes_us(Access.of(self.here))

    def _includes_us(self, access: Access) -> bool:
        """The groups of another user's processes are unknown, so any group may be one of them."""
        return access.includes_this_process() if self._user == os.geteuid() else any(access.sharers())

    def _own_id(self) -> int | None:
        """The owner that this file system gives our files. NFS may squash it, and SMB has one for each mount."""
        with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=self.here) as file:
            return os.fstat(file.fileno()).st_uid
        return None

"""Distrusts a folder of KV in which strangers could write, until the operator adopts it with `kvledger store adopt`.

Such a folder is the disk tier's top folder, or a folder of Mooncake's SSD tier. A file's owner does not show who has written
the file, so one open entry makes the whole folder distrusted. A mark in the folder keeps it so, whatever modes it gets later.

The rule is the same for encrypted files. Nobody can forge those, but a stranger could put erased KV back, or plant links, and
engines without the secret may use the same folder.
"""

import contextlib
import errno
import logging
import os
import shlex
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kvledger.runtime import trust
from kvledger.runtime.access import DEFAULT_ACL, Access, acl_of, writers_in

logger = logging.getLogger(__name__)

MARK = "not-adopted"
_LONGEST_CAUSE = 500
_DEEPEST = 8
"""No tier has folders at this depth."""


class DistrustedError(trust.UntrustedError):
    """The path to the folder is trusted, but its files are not. They may be listed and removed, and nothing else."""


class Facts(NamedTuple):
    """What decides who can write a file or folder. `acl` counts only if the mode has the group's bit for writing."""

    st_mode: int
    st_uid: int
    st_gid: int
    acl: bytes = b""


Seen = tuple[str, Facts | None]
"""The path of an entry within its folder, and its facts. None if the entry is gone."""
Search = Callable[[str], Iterable[Seen]]
"""Gives the entries to check in the folder with this path."""


def facts_of(path: str) -> Facts | None:
    """None if there is no such entry. Does not follow a link."""
    try:
        found = os.lstat(path)
        has_acl = found.st_mode & stat.S_IWGRP and not stat.S_ISLNK(found.st_mode)
        return Facts(found.st_mode, found.st_uid, found.st_gid, acl_of(path) if has_acl else b"")
    except FileNotFoundError:
        return None


def _facts_of_open(here: str) -> Facts:
    """For a path of `trust.path_of`, which is a link itself."""
    found = os.stat(here)
    return Facts(found.st_mode, found.st_uid, found.st_gid, acl_of(here))


def entries(folder: str, depth: int = 1) -> Iterator[Seen]:
    """What lies at most so deep in the folder, from the top down. This process cannot load what it cannot list."""
    level = [""]
    for _ in range(depth):
        parents, level = level, []
        for parent in parents:
            with contextlib.suppress(FileNotFoundError, PermissionError), os.scandir(f"{folder}/{parent}") as listed:
                for entry in listed:
                    yield parent + entry.name, (facts := facts_of(entry.path))
                    if facts and stat.S_ISDIR(facts.st_mode):
                        level.append(f"{parent}{entry.name}/")


def all_entries(folder: str) -> Iterator[Seen]:
    return entries(folder, _DEEPEST)


@dataclass(frozen=True, slots=True)
class Writers:
    """Who may write in a directory's folders: the trusted owners, and those with whom the directory is shared."""

    access: Access
    owners: frozenset[int]
    users: frozenset[int]
    groups: frozenset[int]
    is_read_only: bool

    @classmethod
    def of(cls, walk: trust.Walk, name: str, *, may_be_foreign: bool = False) -> "Writers":
        """For the directory of `walk`, which then enters the folder `name`."""
        access, directory = Access.of(walk.here), walk.facts
        users, groups = access.sharers()
        # New files inherit the default ACL, and Kubernetes' `fsGroup` also gets the files of a volume with the sticky bit.
        by_default = writers_in(acl_of(walk.here, DEFAULT_ACL))
        if directory.st_mode & (fs_group := stat.S_ISVTX | stat.S_ISGID | stat.S_IWGRP) == fs_group:
            groups.add(directory.st_gid)
        with contextlib.suppress(*[trust.ForeignFolderError] * may_be_foreign):
            walk.enter_own(name)
        users, groups = users | by_default.users, groups | by_default.groups
        return cls(access, frozenset(walk.owners), frozenset(users), frozenset(groups), walk.is_read_only)

    def objection(self, facts: Facts | None) -> str:
        """Why a stranger could write this entry. Empty if none could."""
        if facts is None:
            return ""
        if not (stat.S_ISREG(facts.st_mode) or stat.S_ISDIR(facts.st_mode)):
            return "is a link or a special file"
        if facts.st_mode & stat.S_IWOTH:
            return "is writable by everybody"
        if self.is_read_only:  # a shipped tier has the users and groups of another host
            return ""
        if facts.st_uid not in self.owners and not self.access.may_have_made(facts):
            return f"belongs to user {facts.st_uid}"
        return self._further_writer(facts) if facts.st_mode & stat.S_IWGRP else ""

    def _further_writer(self, facts: Facts) -> str:
        users, groups, by_own_group = writers_in(facts.acl)
        # A user outside the directory's group cannot give an entry that group, and the entry keeps the user's private group.
        is_private_group = facts.st_gid == facts.st_uid and self.access.group in self.groups
        if (by_own_group or not facts.acl) and not is_private_group:
            groups.add(facts.st_gid)
        if strangers := users - self.users - self.owners:
            return f"is writable by user {min(strangers)}"
        return f"is writable by group {min(groups - self.groups)}" if groups - self.groups else ""

    def first_objection(self, seen: Iterable[Seen]) -> str:
        causes = ((path, self.objection(facts)) for path, facts in seen)
        return next((f"{'it' if path == '.' else ascii(path)} {cause}" for path, cause in causes if cause), "")


def is_marked(folder: str) -> bool:
    return os.path.lexists(f"{folder}/{MARK}")


def check(walk: trust.Walk, root: Path, name: str, search: Search = entries) -> Writers:
    """Lead `walk` into the folder `name` of `root`. Raises UntrustedError, and leaves the mark if strangers could write there."""
    walk.enter(root.absolute())
    try:
        writers = Writers.of(walk, name)
    except trust.ForeignFolderError as error:  # it may be another user's own tier, so it gets no mark
        raise trust.UntrustedError(f"{error.cause}. {_remedy(root, 'As root, run')}") from None
    cause = writers.first_objection([(".", _facts_of_open(walk.here))])
    if not (cause or is_marked(walk.here)):
        cause = writers.first_objection(search(walk.here))
    if cause:
        _mark(walk, writers.access, cause)
    elif not is_marked(walk.here):
        return writers
    with contextlib.suppress(OSError):  # a stranger may have made the mark
        cause = walk.read(MARK)[:_LONGEST_CAUSE].decode("ascii", errors="replace")
    why = f" ({cause})" if cause and cause.isprintable() else ""
    run = "Where it is mounted writable, run" if writers.is_read_only else "Run"
    raise DistrustedError(f"other users could write in {walk.path}{why}, so its KV may be forged. {_remedy(root, run)}")


def _remedy(root: Path, run: str) -> str:
    """The command names the user, so that it does the same if root runs it."""
    user = f" --user {os.geteuid()}" if os.geteuid() else ""
    command = f"kvledger store adopt {shlex.quote(str(root.absolute()))}{user}"
    return f"{run} this if you trust the files, or add --drop to delete them and start cold: `{command}`"


def _mark(walk: trust.Walk, access: Access, cause: str) -> None:
    """Strangers could delete the mark, so the folder is then closed. Without a mark it stays open, as the only evidence."""

    def write() -> None:
        with contextlib.suppress(FileExistsError), open(access.create(f"{walk.here}/{MARK}"), "wb", 0) as file:
            with contextlib.suppress(OSError):  # on a full disk, an empty mark will do
                file.write(cause[:_LONGEST_CAUSE].encode())
            os.fsync(file.fileno())

    try:
        write()
        access.restrict(walk.here, is_folder=True)
        write()
    except OSError as error:
        logger.debug("kvledger: %s cannot be marked as distrusted: %s", walk.path, error)


# -- adoption --------------------------------------------------------------------


def adopt(
    root: Path, name: str, user: int, search: Search, *, drops: bool, advance: Callable[[], None]
) -> Counter[str] | None:
    """Close the folder `name` of `root` to strangers, and make it trusted for engines of this `user`. Raises OSError.

    With `drops`, all in it is deleted instead. Returns how many entries were "closed" and "deleted", or None if the folder
    is trusted already. `advance` is called for each entry. The mark goes last, so an interrupted adoption can be repeated.
    """
    with trust.Walk(user) as walk:
        walk.enter(root.absolute())
        writers = Writers.of(walk, name, may_be_foreign=True)
        adoption = _Adoption(writers, user or max(0, writers.access.owner), advance)
        if walk.facts.st_uid not in writers.owners:
            os.chown(walk.here, adoption.owner, -1)
        elif writers.objection(_facts_of_open(walk.here)):
            adoption.take_over(walk.here)
        elif not (is_marked(walk.here) or adoption.finds_any(search(walk.here))):
            return None
        _mark(walk, writers.access, "its adoption has not finished")
        adoption.close(walk.here, walk.path)
        adoption.take_entries(walk.here, walk.path, 0 if drops else _DEEPEST, spared=MARK)
        if adoption.failure is not None:
            raise adoption.failure
        with contextlib.suppress(FileNotFoundError):
            _delete(f"{walk.here}/{MARK}")
        return adoption.counts


class _Adoption:
    """Goes on after a failure, so that each user of a shared folder can adopt their own files."""

    def __init__(self, writers: Writers, owner: int, advance: Callable[[], None]) -> None:
        self.owner = owner
        self.counts: Counter[str] = Counter()
        self.failure: OSError | None = None
        """The first one."""
        self._writers = writers
        self._advance = advance

    def finds_any(self, seen: Iterable[Seen]) -> bool:
        for _, facts in seen:
            self._advance()
            if self._writers.objection(facts):
                return True
        return False

    def take_entries(self, folder: str, shown: Path, depth: int, spared: str = "") -> None:
        """Close the entries down to this depth, and delete the deeper ones."""
        for name in os.listdir(folder):
            self._advance()
            try:
                if name != spared:
                    self._take(f"{folder}/{name}", shown / name, depth)
            except FileNotFoundError:  # a sweep or a `forget` has removed it
                continue
            except OSError as error:
                self.failure = self.failure or OSError(error.errno, error.strerror, str(shown / name))

    def _take(self, path: str, shown: Path, depth: int) -> None:
        """A stranger may still have a folder open, so each change goes to the entry that was examined."""
        entry = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        try:
            found, here = os.fstat(entry), trust.path_of(entry)
            is_folder = stat.S_ISDIR(found.st_mode)
            # A hard link to another user's file must not give that file away.
            is_own = found.st_nlink == 1 or found.st_uid == self.owner
            is_file = stat.S_ISREG(found.st_mode) and (is_own or not self._writers.objection(_facts_of_open(here)))
            if depth > 0 and (is_folder or is_file):
                self.close(here, shown)
            if is_folder and depth >= 0:
                self.take_entries(here, shown, depth - 1)
            if depth <= 0 or not (is_folder or is_file):
                _delete(path)
                self.counts["deleted"] += 1
        finally:
            os.close(entry)

    def take_over(self, here: str) -> None:
        with contextlib.suppress(PermissionError):  # only root may
            os.chown(here, self.owner, -1)

    def close(self, here: str, shown: Path) -> None:
        """Give an open entry the owner and the permissions of a new one, if strangers can write it."""
        if not self._writers.objection(facts := _facts_of_open(here)):
            return
        self.take_over(here)
        self._writers.access.restrict(here, is_folder=stat.S_ISDIR(facts.st_mode))
        if cause := self._writers.objection(_facts_of_open(here)):
            self.failure = self.failure or PermissionError(errno.EPERM, f"it still {cause}", str(shown))
        self.counts["closed"] += 1


def _delete(path: str) -> None:
    try:
        os.unlink(path)
    except IsADirectoryError:
        shutil.rmtree(path)

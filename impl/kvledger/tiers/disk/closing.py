"""Closes a disk tier that everybody may write, as 0.9.0 made it in a directory with mode 0777, or as `chmod -R 777` leaves it.

The files of trusted users stay. Those of strangers may be forged, and are deleted.
"""

import contextlib
import logging
import os
import shlex
import shutil
import stat
import uuid
from collections.abc import Callable
from functools import partial

from kvledger.runtime.access import Access
from kvledger.runtime.trust import UntrustedError, Walk

logger = logging.getLogger(__name__)

_SET_ASIDE = ".untrusted"
"""Ends the name of a stranger's folder that only root could delete. Nothing reads it."""

Trusts = Callable[[os.stat_result], bool]


def is_open(walk: Walk) -> bool:
    """Whether the folder of `walk`, or an entry in it, is a stranger's or lets strangers write. Looks at no object's file."""
    if walk.facts.st_mode & stat.S_IWOTH:
        return True
    fellows, is_read_only = walk.fellows(), walk.is_read_only
    # In a shared tier, nobody can change the modes of the other users' entries, so it is enough that strangers cannot get there.
    minds_modes = walk.facts.st_mode & stat.S_IXOTH or not (fellows.group >= 0 or is_read_only)
    return any(
        (minds_modes and facts.st_mode & stat.S_IWOTH and not stat.S_ISLNK(facts.st_mode))
        or not (walk.trusts(facts, fellows) or is_read_only)
        for path, facts in _entries(walk.here)
        if not path.endswith(_SET_ASIDE)
    )


def require_closable(walk: Walk) -> None:
    """Raises UntrustedError if this process can see beforehand that `close` would fail."""
    if walk.is_read_only:
        raise _stays_open(walk, "it is read-only here")
    if os.geteuid() not in (0, walk.facts.st_uid):
        raise _stays_open(walk, f"it belongs to user {walk.facts.st_uid}")


def close(walk: Walk, access: Access, fellows: Access) -> None:
    """Give the folder of `walk` and all in it the permissions of `access`. Raises UntrustedError."""
    require_closable(walk)
    try:
        # Without the right to search, others can use nothing here. Their bit for writing stays as a mark until the end, so
        # no process uses the files before that, and the next one goes on if this one is killed.
        os.chmod(walk.here, access.folder_mode | stat.S_IWOTH)
    except OSError as error:
        raise _stays_open(walk, str(error.strerror)) from error
    if os.stat(walk.here).st_mode & stat.S_IXOTH:
        raise _stays_open(walk, "its file system ignores modes, so mount it with a mode such as dir_mode=0770")
    deleted = _close_entries(walk.here, access, partial(walk.trusts, fellows=fellows), has_folders=True)
    access.restrict(walk.here, is_folder=True)
    logger.warning(
        "kvledger: other users could write %s. It is closed now, and %d of their files are deleted. If they may have "
        "changed your own files, run `kvledger clear` for each namespace",
        walk.path, deleted,
    )  # fmt: skip


def _close_entries(folder: str, access: Access, trusts: Trusts, *, has_folders: bool = False) -> int:
    """The folder itself is closed, so no stranger can swap an entry meanwhile. Returns the number of deleted files."""
    deleted = 0
    for path, facts in _entries(folder):
        is_folder = stat.S_ISDIR(facts.st_mode)
        with contextlib.suppress(FileNotFoundError):  # another process closes the tier, too, or evicts
            if is_folder and has_folders and not path.endswith(_SET_ASIDE):
                deleted += 0 if trusts(facts) else _replace(path, access, trusts)
                access.restrict(path, is_folder=True)
                deleted += _close_entries(path, access, trusts)
            elif stat.S_ISREG(facts.st_mode) and trusts(facts):
                access.restrict(path, is_folder=False)
            elif not is_folder:
                os.unlink(path)
                deleted += 1
    return deleted


def _replace(folder: str, access: Access, trusts: Trusts) -> int:
    """A stranger who has opened their own folder could go on using it. So its trusted files move to a new folder."""
    old, deleted = f"{os.path.dirname(folder)}/{uuid.uuid4().hex}{_SET_ASIDE}", 0
    os.rename(folder, old)
    access.make_folder(folder)
    with contextlib.suppress(PermissionError):
        for path, facts in _entries(old):
            if trusts(facts):
                os.rename(path, f"{folder}/{os.path.basename(path)}")
            else:
                deleted += 1
    shutil.rmtree(old, ignore_errors=True)
    return deleted


def _entries(folder: str) -> list[tuple[str, os.stat_result]]:
    found = []
    with os.scandir(folder) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                found.append((entry.path, entry.stat(follow_symlinks=False)))
    return found


def _stays_open(walk: Walk, why: str) -> UntrustedError:
    path = shlex.quote(str(walk.path))
    return UntrustedError(
        f"other users can write in {walk.path}, so they could read or forge the KV, and this process cannot close it ({why}). "
        f"Name another directory, or if you trust what is in it, run: sudo chown -R {os.geteuid()} {path} && chmod -R o= {path}"
    )

"""Gives each client of Mooncake's SSD tier its own folder.

Clients that share a folder overwrite each other's files (contract S-19). A client takes the first numbered folder that no other
client has locked. So a restarted process serves the objects of an ended process, and restarts leave no unused folders behind.

The lock file also says which memory owner has served the folder last. A master that still knows that owner ignores the same
objects from a new owner, and later forgets them together with the old owner (contract S-22).
"""

import contextlib
import fcntl
import itertools
import logging
import os
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from kvledger.errors import StoreError
from kvledger.mooncake.master_http import read_page
from kvledger.mooncake.ssd_files import FILE_NAME
from kvledger.runtime import distrust, trust
from kvledger.runtime.clock import real_time
from kvledger.runtime.times import FORGOTTEN_S

logger = logging.getLogger(__name__)

VARIABLE = "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH"
MOONCAKE_DEFAULT = "/data/file_storage"
WRITE_SOON = {"MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1", "MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": "1"}
"""By default Mooncake writes only full files of 500 objects, and evicts objects that still wait for their file."""
EVICT_UNUSED = {"MOONCAKE_OFFLOAD_BUCKET_EVICTION_POLICY": "lru"}
"""By default a full disk loses its oldest files, also those that are read all the time."""
NOBODY = "nobody"
"""In the lock file: no master knows the folder's objects."""
LONGEST_WAIT_S = 300.0
_POLL_S = 1.0
_FOLDER_NAME = re.compile(r"kvledger-[0-9]+")


@dataclass(frozen=True, slots=True)
class SsdFolder:
    """A folder that is locked until `release`, or until the process ends."""

    path: Path
    lock: int

    def release(self) -> None:
        os.close(self.lock)

    def served_by(self, owner: str) -> None:
        """Note the owner's name, NOBODY, or "" for an owner without a name. A lost note costs the next start some seconds."""
        with contextlib.suppress(OSError):
            os.ftruncate(self.lock, 0)
            os.pwrite(self.lock, owner.encode(), 0)

    def await_forgotten(self, master_http: str | None) -> None:
        """Wait until the master has forgotten the folder's last owner."""
        last = ""
        with contextlib.suppress(OSError):
            last = os.pread(self.lock, 1024, 0).decode(errors="replace")
        with os.scandir(self.path) as files:
            if last == NOBODY or not any(files):
                return
        begin = real_time()
        for turn in itertools.count():
            knows, waited_s = _knows(master_http, last), real_time() - begin
            if not turn and knows is not False:
                logger.warning("kvledger: waiting until the master has forgotten the last owner of %s", self.path)
            time.sleep(_POLL_S)  # also after the last answer: the master drops an owner's objects after its memory
            if knows is False or waited_s > (LONGEST_WAIT_S if knows else FORGOTTEN_S):
                return


def _knows(master_http: str | None, owner: str) -> bool | None:
    """None if the master cannot be asked."""
    try:
        return f'"{owner}"'.encode() in read_page(master_http, "get_segments_detail") if master_http and owner else None
    except StoreError:
        return None


def named_root(environ: Mapping[str, str]) -> Path:
    """The folder that Mooncake's variable names."""
    return Path(environ.get(VARIABLE) or MOONCAKE_DEFAULT).resolve()


def claim_ssd_folder(environ: Mapping[str, str]) -> SsdFolder | None:
    """A free folder within the folder that Mooncake's variable names.

    None if nobody has named or made a folder. For the in-tree connector, `enable_offload` only means that others may have a disk.

    Raises:
        StoreError: that folder is missing, cannot be written, or has no file locks.
    """
    root = named_root(environ)
    if not environ.get(VARIABLE) and not os.path.exists(root):
        logger.warning(
            "kvledger: enable_offload is set, but %s does not exist, so this process gives memory without a disk; to give a "
            "disk, name a directory in %s",
            root, VARIABLE,
        )  # fmt: skip
        return None
    try:
        return claim_in(root)
    except OSError as error:
        raise unusable(root, error) from error


def unusable(root: Path, error: OSError) -> StoreError:
    remedy = f"{VARIABLE} = {root} must name a directory that exists, can be written and has file locks ({error})"
    return StoreError("setup", None, f"{VARIABLE}: {error}" if isinstance(error, trust.UntrustedError) else remedy)


def claim_in(root: Path) -> SsdFolder:
    """A free folder within `root`. Raises OSError, also if `root` is not trusted."""
    paths = (root / f"kvledger-{number}" for number in itertools.count())
    folder = next(filter(None, map(claim, filter(is_trusted, paths))))
    with contextlib.suppress(OSError):  # a full disk still serves its objects
        tier_mark(folder.path).touch()
    if any(root.glob("*.bucket")):
        logger.warning(
            "kvledger: the bucket files directly in %s are not served. If one process alone wrote them, stop this process and "
            "move *.bucket and *.meta to %s",
            root, folder.path,
        )  # fmt: skip
    return folder


def is_trusted(path: Path) -> bool:
    """Whether no stranger can have put files into this folder. Raises OSError, also if its parent is not trusted."""
    trust.check(path.parent)
    if _is_foreign(path, path.with_suffix(".lock")):  # not kvledger's to mark
        return False
    try:
        require_trust(path, bucket_files)
    except FileNotFoundError:
        return True
    except trust.UntrustedError as error:
        logger.warning("kvledger: a folder of Mooncake's SSD tier is left out: %s", error)
        return False
    return True


def bucket_files(folder: str) -> Iterator[distrust.Seen]:
    """The files that have KV. Mooncake's other entries get their modes from the umask, so they may look open."""
    return (seen for seen in distrust.entries(folder) if FILE_NAME.fullmatch(seen[0]))


def require_trust(path: Path, search: distrust.Search) -> None:
    """Raises as `distrust.check`."""
    with trust.Walk() as walk:
        distrust.check(walk, path.parent, path.name, search)


def tier_mark(path: Path) -> Path:
    """This file says that the folder belongs to the SSD tier, and is no leftover of the local store of 0.3.0."""
    return path.with_suffix(".tier")


def is_served(path: Path) -> bool:
    """Whether a running memory owner has its SSD tier in this folder. Raises OSError."""
    if not tier_mark(path).exists():
        return False
    free = claim(path)
    if free is not None:
        free.release()
    return free is None


def folders_in(root: Path) -> list[Path]:
    """The folders that clients have made within `root`."""
    named = (path for path in root.glob("kvledger-*") if _FOLDER_NAME.fullmatch(path.name))
    return sorted(path for path in named if not _is_foreign(path, path.with_suffix(".lock")))


def claim(path: Path) -> SsdFolder | None:
    """None if another process has locked the folder, or the name belongs to something else. Raises OSError."""
    # The lock file is beside the folder, because Mooncake removes files in the folder.
    lock_path = path.with_suffix(".lock")
    if _is_foreign(path, lock_path):
        return None
    path.mkdir(mode=0o700, exist_ok=True)
    lock = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return SsdFolder(path, lock)


def _is_foreign(path: Path, lock_path: Path) -> bool:
    """Whether the name belongs to something else, such as a clone of kvledger, or to a user whose files are closed."""
    if not os.path.lexists(path):
        return False
    if path.is_symlink() or not path.is_dir() or not os.access(path, os.R_OK):
        return True
    return not lock_path.exists() and not all(map(FILE_NAME.fullmatch, {*os.listdir(path)} - {distrust.MARK}))

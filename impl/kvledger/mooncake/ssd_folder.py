"""Gives each client of Mooncake's SSD tier its own folder.

Clients that share a folder overwrite each other's files (contract S-19). A client takes the first numbered folder that no other
client has locked. So a restarted process serves the objects of an ended process, and restarts leave no unused folders behind.
"""

import fcntl
import itertools
import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from kvledger.errors import StoreError

logger = logging.getLogger(__name__)

VARIABLE = "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH"
MOONCAKE_DEFAULT = "/data/file_storage"


@dataclass(frozen=True, slots=True)
class SsdFolder:
    """A folder that is locked until `release`, or until the process ends."""

    path: Path
    lock: int

    def release(self) -> None:
        os.close(self.lock)


def claim_ssd_folder(environ: Mapping[str, str]) -> SsdFolder:
    """A free folder within the folder that Mooncake's variable names.

    Raises:
        StoreError: that folder is missing, cannot be written, or has no file locks.
    """
    root = Path(environ.get(VARIABLE) or MOONCAKE_DEFAULT).resolve()
    try:
        folder = next(filter(None, (_claim(root / f"kvledger-{number}") for number in itertools.count())))
    except OSError as error:
        remedy = f"{VARIABLE} = {root} must name a folder that exists, can be written and has file locks ({error})"
        raise StoreError("setup", None, remedy) from error
    if any(root.glob("*.bucket")):
        logger.warning(
            "kvledger: the bucket files directly in %s are not served. If one process alone wrote them, stop this process and "
            "move *.bucket and *.meta to %s",
            root, folder.path,
        )  # fmt: skip
    return folder


def _claim(path: Path) -> SsdFolder | None:
    path.mkdir(exist_ok=True)
    # The lock file is beside the folder, because Mooncake removes files in the folder.
    lock = os.open(path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT, 0o666)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return SsdFolder(path, lock)

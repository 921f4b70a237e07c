"""Mooncake's SSD tier behind a host's memory: its folders, its size, and whether it still works.

`kvledger store` with a master's address uses this tier for `ssd_tier_dir`. The local store uses it only for `enable_offload`.

Mooncake's SSD tier writes each object about a second after its put, and removes the least used files when the disk is full.
A disk that does not work costs hits: the store then goes on with its memory, and `problem` says why.
"""

import contextlib
import logging
import os
import tempfile
import time
from collections.abc import Mapping, MutableMapping
from concurrent.futures import Future
from itertools import islice
from pathlib import Path

from kvledger.local_store.daemon_socket import why_not_private
from kvledger.mooncake import ssd_files
from kvledger.mooncake.host.memory import readable
from kvledger.mooncake.ssd_folder import (
    VARIABLE,
    SsdFolder,
    bucket_files,
    claim_in,
    folders_in,
    named_root,
    require_trust,
)
from kvledger.runtime import trust
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.clock import real_time, running_time
from kvledger.runtime.times import FLUSH_S
from kvledger.settings.config import Settings
from kvledger.tiers.disk.space import MOST_BY_DEFAULT, Space

logger = logging.getLogger(__name__)

LEFT_FREE = 256 << 20
"""Mooncake removes its own files to leave so much of the file system free."""
CHECK_S = 5.0
CHECKED_FILES = 64
"""Mooncake reads the files by itself, so each check looks whether strangers can write the folder, or its first few files."""
SLOW_S = 10.0
QUIET_S = 1.5
_BUFFER = "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES"
_LEAST_BUFFER, _MOONCAKE_BUFFER = 256 << 20, 1280 << 20
_REPORTED = "MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES"
_LIMITS = ("MOONCAKE_OFFLOAD_BUCKET_MAX_TOTAL_SIZE", "MOONCAKE_BUCKET_MAX_TOTAL_SIZE", _REPORTED)
_WATERMARKS = {"DISK_EVICTION_HIGH_WATERMARK_RATIO": "0.99", "DISK_EVICTION_LOW_WATERMARK_RATIO": "0.98"}
_FOR_BYTES = 0.95
"""Mooncake counts bytes, but files take whole blocks: about 8 KiB more for each object."""


def disk_root(settings: Settings, environ: Mapping[str, str]) -> Path | None:
    """The folder of the SSD tier that these settings ask for. Mooncake's variable wins."""
    if settings.uses_local_store and settings.disk_dir is not None:
        return None  # the engines read and write the disk tier themselves
    named = None if settings.uses_local_store else settings.ssd_tier_dir
    if named is not None and not environ.get(VARIABLE):
        return Path(named).expanduser().resolve()
    return named_root(environ) if named is not None or settings.enable_offload else None


def buffer_bytes(settings: Settings, environ: Mapping[str, str]) -> int:
    """The memory that all owners take at their start, for objects on their way from the disk to the ranks."""
    owners = settings.store_owners or 1
    if disk_root(settings, environ) is None:
        return 0
    if environ.get(_BUFFER, "").isdecimal():
        return owners * int(environ[_BUFFER])
    if settings.uses_local_store or settings.ssd_tier_dir is None:
        return owners * _MOONCAKE_BUFFER
    return owners * min(_MOONCAKE_BUFFER, max(_LEAST_BUFFER, settings.segment_bytes // 8 // owners))


def conversion_mark(root: Path) -> Path:
    """This file says that the local store must never convert the plain objects of this SSD tier by itself."""
    return root / "kvledger-encrypts"


def has_files_to_convert(root: Path) -> bool:
    """Whether a local store of 0.9.0 has left files that no engine has converted yet. Call it before the tier serves."""
    if os.path.lexists(conversion_mark(root)):
        return False
    try:
        # In a directory that is not private, others could bring files, or remove the mark.
        if not why_not_private(root) and any(ssd_files.buckets_in(folder) for folder in folders_in(root)):
            return True
        conversion_mark(root).touch()
    except OSError as error:
        logger.info("the SSD tier in %s cannot be marked: %s", root, error)
    return False


class Disk:
    """One folder for each memory owner. The store's main thread calls the methods."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folders: list[SsdFolder] = []
        self.size = 0
        """The limit for all folders together; 0 if Mooncake chooses it."""
        self.problem = ""
        self.is_gone = False
        self._check: Future[None] | None = None
        self._checked_at = real_time()

    def open(self, settings: Settings, owners: int, environ: MutableMapping[str, str]) -> None:
        """Claim the folders, and set those variables of Mooncake that the user has not set. Raises OSError."""
        if settings.ssd_tier_dir is not None:
            self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.folders = [claim_in(self.root) for _ in range(owners)]
        if settings.ssd_tier_dir is not None:
            for folder in self.folders:
                folder.path.chmod(0o700)
            environ.setdefault(_BUFFER, str(buffer_bytes(settings, environ) // owners))
        elif settings.disk_size is None:
            return  # only `enable_offload`: a smaller limit than Mooncake's would remove objects
        given = next((int(environ[name]) for name in _LIMITS if environ.get(name, "").isdecimal()), 0)
        self.size = given * owners or self._size(settings.disk_size)
        environ.setdefault(_REPORTED, str(self.size // owners))
        folder_bytes = given or int(_FOR_BYTES * self.size / owners) or 1
        if _LIMITS[1] not in environ:
            environ.setdefault(_LIMITS[0], str(folder_bytes))
        self._trim(folder_bytes)
        if not any(name.endswith(tuple(_WATERMARKS)) for name in environ):
            environ.update({f"MOONCAKE_OFFLOAD_{name}": ratio for name, ratio in _WATERMARKS.items()})

    def _trim(self, folder_bytes: int) -> None:
        """In a folder that is far above its limit, Mooncake would write nothing new as long as engines save."""
        for folder in self.folders:
            if deleted := ssd_files.trim(folder.path, folder_bytes):
                logger.warning(
                    "kvledger: %s was above its limit; its %d oldest files are deleted", folder.path, deleted
                )

    def _size(self, wanted: int | None) -> int:
        """The store's own files count as room, or each restart would shrink it."""
        space, own = Space.of(self.root), 0
        if space.free_bytes < (wanted or 2 * MOST_BY_DEFAULT):
            own = sum(file.stat().st_blocks * 512 for folder in self.folders for file in os.scandir(folder.path))
        room = space.free_bytes + own
        if wanted is not None and wanted > room:
            logger.warning(
                "kvledger: disk_size is %s, but %s has room for only %s", readable(wanted), self.root, readable(room)
            )
        return wanted or space.default_limit(own)

    def give_up(self, cause: str) -> None:
        """The store goes on without this disk until its next start."""
        self.is_gone = True
        self._say(f"{cause}; the store continues with only its memory. Repair that, and restart the store")

    def watch(self, now: float) -> None:
        """Renew `problem` and `is_gone`. Never waits for the disk."""
        if self.is_gone:
            return
        if self._check is None:
            if now > self._checked_at + CHECK_S:
                self._check, self._checked_at = call_in_thread("disk", self._try_writing), now
        elif self._check.done():
            error, self._check = self._check.exception(), None
            if isinstance(error, FileNotFoundError):
                self.give_up("its directory is gone")
            elif isinstance(error, trust.UntrustedError):
                self.is_gone = True
                self._say(f"the store continues with only its memory until its next start, because {error}")
            elif error is not None:
                self._say(f"it takes no new objects ({getattr(error, 'strerror', error)}); free or repair it")
            elif now < self._checked_at + SLOW_S:
                self._say("")
        elif now > self._checked_at + SLOW_S:
            self._say(f"a write takes more than {SLOW_S:g} s, so saves may be refused; use a faster disk")

    def _try_writing(self) -> None:
        for folder in self.folders:
            require_trust(folder.path, lambda path: islice(bucket_files(path), CHECKED_FILES))
            with tempfile.TemporaryFile(dir=folder.path, buffering=0) as file:
                file.write(b"\n")
                os.fdatasync(file.fileno())
        if Space.of(self.root).free_bytes < LEFT_FREE // 2:
            raise OSError(0, "its file system is full")

    def _say(self, problem: str) -> None:
        if problem and problem != self.problem:
            logger.warning("kvledger: the disk at %s costs hits: %s", self.root, problem)
        elif self.problem and not problem:
            logger.warning("kvledger: the disk at %s works again", self.root)
        self.problem = problem

    def flush(self) -> None:
        """Give Mooncake the time to write the last objects. It has no call for that."""
        deadline = running_time() + FLUSH_S
        before = None
        with contextlib.suppress(OSError):
            while not self.problem and running_time() < deadline:
                changed_at = [folder.path.stat().st_mtime_ns for folder in self.folders]
                if changed_at == before:
                    return
                before = changed_at
                time.sleep(QUIET_S)

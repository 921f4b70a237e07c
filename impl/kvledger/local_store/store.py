"""What one process gives to a store: memory, the SSD tier, and for the local store also the master."""

import json
import logging
import os
import subprocess
import threading
from concurrent.futures import Future, wait
from dataclasses import replace
from pathlib import Path

import psutil

from kvledger.errors import ConfigError, StoreError, without_password
from kvledger.expiry.sweep import Sweeps
from kvledger.local_store import restart
from kvledger.local_store.daemon_socket import (
    LONGEST_LINE,
    DaemonInfo,
)
from kvledger.local_store.disk import Disk, disk_root, has_files_to_convert
from kvledger.local_store.master import SSD_TIER_FLAGS, end_master, start_master
from kvledger.local_store.memory_server import MemoryServer
from kvledger.local_store.migration import migrate
from kvledger.local_store.own_secret import OwnSecret
from kvledger.local_store.owners import Host, Owners, local_store_owners, standalone_owners
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment
from kvledger.mooncake.ssd_folder import NOBODY, unusable
from kvledger.runtime.background import LateError, call_in_thread, call_within
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.times import (
    FLUSH_S,
    resize_timeout_s,
)
from kvledger.settings.config import Settings
from kvledger.settings.storage import LOOPBACK, Storage
from kvledger.tiers.disk.tier import DiskTier

logger = logging.getLogger(__name__)

MOST_SWEEPS = 256
"""So many pairs of a disk tier and a `max_age_s`. Each has its own threads, and Mooncake aborts if it gets no thread."""
MOST_OWNERS = 128
"""A store with so many owners grows no further, for the same reason. Each growth adds owners."""
_START_ANEW = "use one that it knows, or run `kvledger store stop` and try again"
_STILL_RESIZES = (
    "Mooncake has not finished a change of the store's size; `kvledger store show` has the present size. "
    "Try again later, or run `kvledger store stop`"
)


class Store:
    """The memory and the SSD tier of this process, at the master that `settings` name, or else at a master of its own.

    `directory` is the local store's folder, where it notes its settings. `is_disk_encrypted` says that the store's starter
    encrypts the disk tier of `settings`.
    """

    def __init__(self, settings: Settings, directory: Path | None = None, *, is_disk_encrypted: bool = False) -> None:
        self._settings = settings
        self._directory = directory
        self.master: subprocess.Popen[bytes] | None = None
        self.metrics_port = 0
        root = disk_root(settings, os.environ)
        self.disk = None if root is None else Disk(root)
        self.secret = None if directory is None else OwnSecret(directory, root)
        self._has_plain_files = directory is not None and root is not None and has_files_to_convert(root)
        if settings.uses_local_store:
            self.master, rpc_port, self.metrics_port = start_master(*SSD_TIER_FLAGS if root else ())
            storage = Storage(settings=settings, master=f"{LOOPBACK}:{rpc_port}", hostname=LOOPBACK)
        else:
            storage = Storage.at_master(settings)
        self.address = without_password(storage.master)  # a storage node only shows it
        # A network card moves the bytes without the processor, and needs memory that Mooncake has registered itself.
        self.shares_memory = settings.shared_memory and settings.protocol == "tcp"
        self.owners = Owners(storage.client(), shared=self.shares_memory)
        self.memory = MemoryServer()
        self.inherited = ""
        self._disk_dirs: set[str] = set()
        self._disk_dir, self._disk_size = settings.disk_dir, settings.disk_size
        """The disk tier that the local store passes on to engines that have none."""
        self._encrypted_dirs = {settings.disk_dir} if is_disk_encrypted else set()
        self._sweeps = Sweeps(Faults("store"))
        self._swept: set[tuple[str | None, int]] = set()
        self._late_resize: Future[None] | None = None

    def open_disk(self) -> None:
        """Call it before `give_memory`. Raises StoreError only if `enable_offload` alone has asked for the disk."""
        if self.disk is None:
            return
        try:
            self.disk.open(self._settings, self._count(self._settings.segment_bytes), os.environ)
        except OSError as error:
            self._lose_disk(self.disk, str(error), unusable(self.disk.root, error))
        for folder in self.disk.folders if self.master is not None else ():
            folder.served_by(NOBODY)  # the master is new

    def _lose_disk(self, disk: Disk, cause: str, error: StoreError) -> None:
        if self._settings.ssd_tier_dir is None:
            raise error
        disk.give_up(cause)

    def give_memory(self, segment_bytes: int) -> None:
        """Raises as `Owners.add`. With a disk it takes as long as Mooncake reads the disk, and no Python thread runs."""
        disk = self.disk
        if disk is not None and not disk.is_gone:
            if self.owners:
                self.owners.grow(segment_bytes)
                return
            try:
                self.owners.add(segment_bytes, min(len(disk.folders), self._count(segment_bytes)), disk.folders)
            except StoreError as error:
                self.owners.close()
                # If this fails too, the disk is not to blame.
                self.owners.add(segment_bytes, self._count(segment_bytes))
                self._lose_disk(disk, error.remedy, error)
            return
        self.owners.add(segment_bytes, self._count(segment_bytes))

    def _count(self, segment_bytes: int) -> int:
        settings = self._settings
        if not settings.uses_local_store:
            return standalone_owners(settings, Host.here(), os.environ)
        return local_store_owners(settings.store_owners or (1 if self.disk else None), segment_bytes, Host.here())

    def resize(self, segment_bytes: int, *, may_empty: bool) -> None:
        """Growing keeps every object. A smaller store begins with empty memory: Mooncake cannot make a segment smaller.

        Raises:
            ConfigError: this host has no memory for it, or the store would be emptied, and may not be; or the difference is
                smaller than a segment.
            StoreError: Mooncake refuses the memory, or takes too long. In the second case the resize goes on in the background.
        """
        if self.is_resizing():
            raise StoreError("resize", None, _STILL_RESIZES)
        if segment_bytes < SMALLEST_SEGMENT:
            raise ConfigError("global_segment_size", segment_bytes, f"use at least {SMALLEST_SEGMENT} bytes")
        more = segment_bytes - self.owners.segment_bytes
        if not more:  # each rank of an engine asks, and the first rank may already use the memory
            return
        if more < 0 and not may_empty:
            raise ConfigError(
                "global_segment_size",
                segment_bytes,
                f"the store has {self.owners.segment_bytes} bytes, and a smaller one begins empty; say that it may",
            )
        check_segment(segment_bytes, has=psutil.Process().memory_info().rss, beside_engine=more > 0)
        if 0 < more < SMALLEST_SEGMENT:
            least = self.owners.segment_bytes + SMALLEST_SEGMENT
            raise ConfigError(
                "global_segment_size", segment_bytes, f"the store grows by a segment; use {least} or more"
            )
        if more > 0 and len(self.owners) >= MOST_OWNERS:
            remedy = "the store has grown too often; run `kvledger store stop`, and start it with this size"
            raise ConfigError("global_segment_size", segment_bytes, remedy)
        limit_s = resize_timeout_s(len(self.owners), ssd_tier=self.disk is not None)
        try:
            call_within("resize", lambda: self._change_size(segment_bytes), limit_s)
        except LateError as late:
            self._late_resize = late.answer
            late.answer.add_done_callback(
                lambda done: logger.warning("the late resize: %s", done.exception() or "done")
            )
            raise StoreError("resize", None, _STILL_RESIZES) from None

    def is_resizing(self) -> bool:
        """Whether a resize that took too long still runs."""
        return self._late_resize is not None and not self._late_resize.done()

    def _change_size(self, segment_bytes: int) -> None:
        before = self.owners.segment_bytes
        self.memory.end_connections()
        if segment_bytes < before:
            self._flush()
            self.owners.close()
        try:
            self.give_memory(segment_bytes - self.owners.segment_bytes)
        except Exception:
            if before and not self.owners:  # a store without memory would refuse every save
                self.give_memory(before)
            raise
        self.remember_settings(segment_bytes)

    def remember_settings(self, segment_bytes: int) -> None:
        """Note what the next local store needs if this store crashes."""
        if self._directory is None:
            return
        settings = restart.StoreSettings(
            segment_bytes=segment_bytes,
            owners=self._settings.store_owners,
            # The next store would not know that this disk tier is encrypted, and would pass it on to every engine.
            disk_dir=None if self._disk_dir in self._encrypted_dirs else self._disk_dir,
            disk_size=self._disk_size,
            ssd_tier_dir=str(self.disk.root) if self.disk else None,
        )
        restart.remember(self._directory, settings)

    def take_disk_tier(self, name: str, size: int | None, *, is_shared: bool) -> None:
        """An engine uses this disk tier. Engines without a `disk_dir` get it only if it `is_shared`."""
        if name not in self._disk_dirs:
            if len(json.dumps([*self._disk_dirs, name])) > LONGEST_LINE // 2:  # each answer has all these names
                raise ConfigError("disk_dir", name, f"the local store knows too many disk tiers; {_START_ANEW}")
            tier = DiskTier(Path(name), default_size=size)
            # Nobody waits for this thread: the disk may hang, and the migration may end at any point.
            threading.Thread(target=migrate, args=(tier,), name="migration", daemon=True).start()
            self._disk_dirs.add(name)
        if is_shared and self.disk is None:
            self._disk_dir, self._disk_size = name, size
            self.remember_settings(self.owners.segment_bytes)

    def note_encrypted(self, disk_dir: str | None) -> None:
        """An engine encrypts this disk tier, or else the one that engines inherit."""
        name = disk_dir or self._disk_dir
        if name is not None and name not in self._encrypted_dirs:
            self._encrypted_dirs.add(name)
            self.remember_settings(self.owners.segment_bytes)

    def sweep(self, max_age_s: int | None, disk_dir: str | None = None) -> None:
        """Remove expired objects from now on: from the memory, and from this disk tier or else the one that engines inherit."""
        if max_age_s is None:
            return
        name = disk_dir or (self._disk_dir if self._settings.uses_local_store else None)
        if len(self._swept | {(name, max_age_s)}) > MOST_SWEEPS:
            raise ConfigError("max_age_s", max_age_s, f"the local store sweeps for too many values; {_START_ANEW}")
        self._swept.add((name, max_age_s))
        self._sweeps.add(max_age_s, self._client, [DiskTier(Path(name))] if name else [])

    def _client(self) -> StoreClient:
        if not (members := self.owners.members):
            raise ConnectionError("the store has no memory now")
        return members[0].client

    def master_has_ended(self) -> bool:
        return self.master is not None and self.master.poll() is not None

    def watch_disk(self) -> None:
        """Call it about once a second. The master must not offer objects whose files are gone."""
        if self.disk is not None:
            self.disk.watch(real_time())
            for owner in self.owners.members if self.disk.is_gone else ():
                owner.client.leave_disk()

    def info(self, log: str = "") -> DaemonInfo:
        """The store without its guests."""
        info = DaemonInfo(
            pid=os.getpid(),
            master_pid=self.master.pid if self.master else 0,
            master_address=self.address,
            metrics_port=self.metrics_port,
            segment_bytes=self.owners.segment_bytes,
            owners=len(self.owners),
            log=log,
            users=[],
            stays_s=0.0,
            shares_memory=self.shares_memory,
            endpoints=self.owners.endpoints(),
            inherited=self.inherited,
            folders=sorted(self._disk_dirs),
            resident_bytes=psutil.Process().memory_info().rss,
            has_secret=self.secret is not None,
            has_plain_files=self._has_plain_files,
        )
        if (tier := self.disk) is not None:
            size = 0 if tier.is_gone else tier.size
            return replace(info, disk=str(tier.root), disk_bytes=size, ssd_tier=True, disk_problem=tier.problem)
        if self._settings.uses_local_store and self._disk_dir is not None:
            is_encrypted = self._disk_dir in self._encrypted_dirs
            return replace(info, disk=self._disk_dir, disk_bytes=self._disk_size or 0, is_disk_encrypted=is_encrypted)
        return info

    def _flush(self) -> None:
        if self.disk is not None and self.owners:
            wait([call_in_thread("flush", self.disk.flush)], FLUSH_S)

    def end(self) -> None:
        """End the own master, and the memory then goes with this process; or leave the master of others."""
        self._sweeps.close()
        self._flush()
        if self.master is not None:
            end_master(self.master)
        else:
            self.memory.end_connections()
            self.owners.close()

"""Converts the files of Mooncake's SSD tier, which the local store of 0.3.0 left in `disk_dir`, into a disk tier.

The old files lie in `kvledger-0`, `kvledger-1` and so on. A bucket is deleted only after its objects are safe in the disk tier.
So the migration needs no record of its progress: it may be killed at any point, and the next start goes on with what is left.
A folder that the SSD tier has marked as its own is never converted.
"""

import contextlib
import errno
import logging
import os
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from kvledger.keys import DEFAULT_TENANT, FORMATS, tag_in, tenant_tag
from kvledger.mooncake import ssd_folder
from kvledger.mooncake.selftest import MARK
from kvledger.mooncake.ssd_files import Bucket, StoredObject, buckets_in
from kvledger.runtime.clock import real_time, running_time
from kvledger.tiers.disk import layout
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Selects

logger = logging.getLogger(__name__)

PROGRESS_EVERY_S = 10.0
CLEAR_PAUSE_S = 0.2
LONGEST_CLEAR_S = 3600.0


def migrate(folder: DiskTier) -> None:
    """Convert the old folders that no running store has locked. A failure is logged, and costs only hits."""
    try:
        with contextlib.ExitStack() as locks:
            claimed = _claim_old_folders(folder.root, locks)
            buckets = sorted(bucket for path in claimed for bucket in buckets_in(path))
            if buckets:
                folder.open()
                _Migration(folder).convert_all(buckets)
            for path in claimed:
                _remove_if_empty(path)
    except OSError as error:
        logger.warning(
            "the migration in %s has stopped, and continues at the store's next start: %s", folder.root, error
        )


def old_objects(root: Path, tenant_id: str = DEFAULT_TENANT) -> Iterator[tuple[Bucket, StoredObject]]:
    """The tenant's objects in the files of Mooncake's SSD tier, such as those that still wait for their migration."""
    for path in ssd_folder.folders_in(root):
        for bucket in buckets_in(path):
            try:
                objects = bucket.objects()
            except (FileNotFoundError, ValueError):  # it has just been converted, or never will be
                continue
            yield from ((bucket, stored) for stored in objects if _belongs_to(tenant_id, stored))


def _belongs_to(tenant_id: str, stored: StoredObject) -> bool:
    """If the master ignores tenants, only the key names the tenant."""
    tag = tenant_tag(tenant_id)
    return stored.tenant_id == tenant_id or (bool(tag) and tag_in(stored.key.rsplit("@", 3)[0]) == tag)


def remove_old_objects(root: Path, selects: Selects, tenant_id: str = DEFAULT_TENANT) -> int:
    """Delete each bucket that has a selected object. Returns the number of these objects.

    The buckets of a running SSD tier stay. Call this within `DiskTier.clearing`, and before `DiskTier.clear`.
    """
    removed = 0
    served = set(filter(ssd_folder.is_served, ssd_folder.folders_in(root)))
    for bucket, stored in old_objects(root, tenant_id):
        if selects(stored.key) and bucket.data_path.parent not in served:
            bucket.delete()
            removed += 1
    return removed


def _claim_old_folders(root: Path, locks: contextlib.ExitStack) -> list[Path]:
    claimed = []
    for path in filter(ssd_folder.is_trusted, ssd_folder.folders_in(root)):
        if (mark := ssd_folder.tier_mark(path)).exists():
            logger.warning("%s belongs to Mooncake's SSD tier, and stays; to convert it, delete %s", path, mark)
            continue
        if (old := ssd_folder.claim(path)) is None:
            logger.warning("%s is not migrated now, because another store uses it", path)
            continue
        locks.callback(old.release)
        claimed.append(path)
    return claimed


def _remove_if_empty(path: Path) -> None:
    with contextlib.suppress(OSError):  # files of others stay, and so does their folder
        path.rmdir()
        path.with_suffix(".lock").unlink()


class _Migration:
    def __init__(self, folder: DiskTier) -> None:
        self._folder = folder
        self._counts: Counter[str] = Counter({"objects converted": 0})

    def convert_all(self, buckets: list[Bucket]) -> None:
        """The buckets come oldest first, so a disk tier that is too small keeps the youngest objects."""
        root = self._folder.root
        logger.info("the migration of %d buckets of Mooncake's SSD tier in %s begins", len(buckets), root)
        logged_at = real_time()
        for done, bucket in enumerate(buckets, start=1):
            with self._between_clears():
                self._convert(bucket)
            if real_time() >= logged_at + PROGRESS_EVERY_S:
                logged_at = real_time()
                logger.info("the migration has done %d of %d buckets; %s", done, len(buckets), self._summary())
        logger.info("the migration in %s has ended; %s", root, self._summary())

    def _summary(self) -> str:
        return ", ".join(f"{what}: {count}" for what, count in self._counts.items())

    @contextlib.contextmanager
    def _between_clears(self) -> Iterator[None]:
        deadline = running_time() + LONGEST_CLEAR_S
        while running_time() < deadline:
            with self._folder.copying() as allowed:
                if allowed:
                    yield
                    return
            time.sleep(CLEAR_PAUSE_S)
        raise TimeoutError(f"`kvledger clear` has locked the disk tier for {LONGEST_CLEAR_S:g} s")

    def _convert(self, bucket: Bucket) -> None:
        try:
            objects = bucket.objects()
        except (FileNotFoundError, ValueError):
            self._counts["buckets without usable metadata"] += 1
            bucket.delete()
            return
        except OSError as error:
            self._leave(bucket, error)
            return
        blocks = [stored for stored in objects if _is_block(stored)]
        written = []
        for stored in blocks:
            try:
                data = bucket.read(stored)
            except (FileNotFoundError, ValueError):
                self._counts["damaged objects"] += 1
                continue
            except OSError as error:
                self._leave(bucket, error)
                return
            if self._write(stored.key, data, bucket):
                written.append(stored.key)
        if not all(_is_block(stored) or _is_self_test(stored) for stored in objects):
            self._counts["buckets that stay because they have objects of other programs or tenants"] += 1
        elif not bucket.delete():
            # A `clear` has deleted the bucket meanwhile. It takes no lock if it begins before the disk tier exists.
            for key in written:
                self._folder.remove(key)

    def _leave(self, bucket: Bucket, error: OSError) -> None:
        """The disk may be repaired, so the next start tries again."""
        logger.debug("%s cannot be read: %s", bucket.data_path, error)
        self._counts["buckets that stay because they cannot be read"] += 1

    def _write(self, key: str, data: bytes, bucket: Bucket) -> bool:
        """False if the object was not written. A file that exists is from an engine, or from a migration that was killed."""
        if self._folder.has(key):
            return False
        try:
            self._folder.write(key, memoryview(data), len(data), durable=True)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self._counts["objects without room"] += 1  # their deletion makes the room for younger objects
            return False
        path = self._folder.path(key)
        with contextlib.suppress(FileNotFoundError):
            # The object keeps its age. Otherwise it would push out what engines use now.
            saved_at = bucket.data_path.stat().st_mtime_ns
            os.utime(path, ns=(saved_at, saved_at))
        _sync_folder(os.path.dirname(path))
        self._counts["objects converted"] += 1
        return True


def _is_block(stored: StoredObject) -> bool:
    try:
        layout.file_name(stored.key)
    except ValueError:
        return False
    return stored.tenant_id == DEFAULT_TENANT and not _is_self_test(stored)


def _is_self_test(stored: StoredObject) -> bool:
    marks = f"@{MARK}", "@selftest-"  # releases up to 0.6.0 wrote the second mark
    return stored.key.partition("@")[0] in FORMATS and any(mark in stored.key for mark in marks)


def _sync_folder(path: str) -> None:
    """Make the new file's name durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems cannot sync a folder
            raise
    finally:
        os.close(descriptor)

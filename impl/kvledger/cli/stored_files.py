"""Finds the disk tiers and other tiers, lists their objects for `kvledger keys`, and removes objects. No store has to run."""

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from kvledger.errors import ConfigError
from kvledger.keys import CHECKED, FORMATS, PACKED
from kvledger.local_store import known_disk_tiers, migration, restart
from kvledger.local_store.attachment import show_local_store, store_directory
from kvledger.mooncake import ssd_folder
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake.ssd_files import Bucket, StoredObject
from kvledger.settings.config import Settings
from kvledger.settings.paths import folder_path
from kvledger.settings.storage import Storage
from kvledger.tiers.disk.layout import TOP
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Rows, Selects, Tier
from kvledger.tiers.kinds import tiers_of

CLOSE_WAIT_S = 5.0
_MOST_PARTS = 1 << 16


def find(
    stack: contextlib.ExitStack, settings: Settings, flags: Mapping[str, Sequence[str]], *, master_http: str | None
) -> "Files":
    """The disk tiers that flags and settings name, and those of the local store unless the command is for another store.

    The other tiers stay open until `stack` ends. Raises ConfigError if a flag names no folder.
    """
    roots = [_named_by(flag, text) for flag, texts in flags.items() for text in texts]
    roots += [folder_path(text) for text in (settings.disk_dir, settings.ssd_tier_dir) if text]
    known = local_store_disk_dirs(settings) if settings.uses_local_store and master_http is None else []
    missing = [root for root in known if not has_files(root)]
    # `roots` have the disk tier already, and the commands ask the old store's master themselves.
    others = tiers_of(Storage(settings=settings), _join)
    for tier in others:
        stack.callback(tier.close, CLOSE_WAIT_S)
        with _told(tier):
            tier.open()
    roots += [root for root in known if root not in missing]
    return Files(distinct(roots), missing, others, settings)


def _join(storage: Storage) -> MooncakeClient:
    return MooncakeClient.connect(storage.client(), segment_bytes=0, buffer_bytes=0, name="command")


def _named_by(flag: str, text: str) -> Path:
    try:
        root = folder_path(text)
    except ValueError as error:
        raise ConfigError(flag, text, str(error)) from error
    if not text or not os.path.isdir(root):
        raise ConfigError(flag, text, "there is no such directory; correct the path, or mount its volume")
    return root


def has_files(root: Path) -> bool:
    """Whether kvledger has used this directory. The mount point of an absent volume exists, but is empty."""
    return os.path.isdir(root / TOP) or (os.access(root, os.R_OK) and bool(ssd_folder.folders_in(root)))


def distinct(roots: Sequence[Path]) -> list[Path]:
    """Two names of one disk tier would wait for each other's lock. The order is the same in each process, as locks need it."""
    by_target = {os.path.realpath(root): root for root in reversed(roots)}
    return [by_target[target] for target in sorted(by_target)]


def local_store_disk_dirs(settings: Settings) -> list[Path]:
    """Each disk tier that an engine of the local store has used, also under an earlier store.

    A running store also knows the disk tiers of engines whose notes this process cannot see, as in another container.
    """
    names = known_disk_tiers.noted(known_disk_tiers.notes_directory(settings))
    if (info := show_local_store(settings)) is not None:
        names += [info.disk, *info.folders]
    elif (crashed := restart.recall(store_directory(settings))) is not None:
        names += [crashed.disk_dir or "", crashed.ssd_tier_dir or ""]
    return [Path(name) for name in sorted(set(names)) if name]


def inherited_disk_dir(settings: Settings) -> str | None:
    """The disk tier that an engine with these settings and no `disk_dir` inherits, also from a store that has crashed."""
    if (info := show_local_store(settings)) is not None:
        return info.disk_tier_for(settings)
    crashed = restart.recall(store_directory(settings))
    return crashed.disk_dir if crashed else None


class Files:
    """The objects in these disk tiers, with those that still wait for their migration. Each method may raise ConfigError."""

    def __init__(
        self, roots: Sequence[Path], missing: Sequence[Path], others: Sequence[Tier], settings: Settings
    ) -> None:
        self._tenant_id = settings.tenant_id
        self.disk_tiers = [DiskTier(root, is_checked=False) for root in roots]
        self.tiers = [*self.disk_tiers, *others]
        for disk in self.disk_tiers:  # `open` would make the folder
            disk.is_writable = not disk.is_read_only()
        self.writable = [tier for tier in self.tiers if tier.is_writable]
        self.unlocked: list[Tier] = []
        """The tiers that could not keep copies out during `clearing`."""
        self.missing = missing
        """Disk tiers that engines have used, and that this process does not find."""
        self.sizes: dict[str, int] = {}
        self.used_at: dict[str, float] = {}
        """The bytes and the last use of each object, after `scan`."""
        self._old: dict[str, tuple[Bucket, StoredObject]] = {}

    def scan(self) -> None:
        for disk in self.disk_tiers:
            with _told(disk):
                for bucket, stored in migration.old_objects(disk.root, self._tenant_id):
                    self._old[stored.key] = bucket, stored
                    self.sizes[stored.key] = stored.size
        for tier in self.tiers:
            with _told(tier):
                for key, size, used_at in tier.entries():
                    self.sizes[key] = size
                    self.used_at[key] = max(used_at, self.used_at.get(key, 0))

    def keys(self, selects: Selects) -> set[str]:
        """The selected keys. That is much faster than `scan`."""
        found: set[str] = set()
        for disk in self.disk_tiers:
            with _told(disk):
                old = (stored.key for _, stored in migration.old_objects(disk.root, self._tenant_id))
                found.update(filter(selects, old))
        for tier in self.tiers:
            with _told(tier):
                found |= tier.keys(selects)
        return found

    def is_broken(self, key: str) -> bool:
        """Whether a file of this object cannot be read, or is cut off. A file that has gone since the scan is not broken."""
        try:
            return not all(_has_its_end(key, data) for data in self._copies(key))
        except (OSError, ValueError):
            return True

    def _copies(self, key: str) -> Iterator[bytes]:
        rows = Rows.new(1, self.sizes.get(key, 0))
        for tier in self.tiers:
            (answer,) = tier.read_each([key], rows)
            if isinstance(answer, int):
                yield bytes(rows.memory[:answer])
            elif not isinstance(answer, FileNotFoundError):
                raise answer
        if key in self._old:
            bucket, stored = self._old[key]
            with contextlib.suppress(FileNotFoundError):
                yield bucket.read(stored)

    @contextlib.contextmanager
    def clearing(self) -> Iterator[None]:
        """No engine copies objects between memory and these disk tiers meanwhile."""
        with contextlib.ExitStack() as locks:
            for tier in self.writable:
                with _told(tier):
                    if not locks.enter_context(tier.clearing()):
                        self.unlocked.append(tier)
            yield

    def remove(self, selects: Selects, in_buckets: Selects) -> int:
        """Delete the selected files, and return their number. Call this within `clearing`.

        A bucket of Mooncake names its objects' tenant. So `in_buckets` also selects tenantless keys, which are the tenant's own.
        """
        removed = 0
        for tier in self.writable:
            with _told(tier):
                if isinstance(tier, DiskTier):
                    removed += migration.remove_old_objects(tier.root, in_buckets, self._tenant_id)
                removed += tier.clear(selects)
        return removed

    def staying(self, selects: Selects) -> dict[str, set[str]]:
        """The selected keys in each read-only tier that has some."""
        found = {}
        for tier in self.tiers:
            if tier not in self.writable:
                with _told(tier):
                    if keys := tier.keys(selects):
                        found[tier.place] = keys
        return found

    def has_running_tier(self) -> bool:
        """Whether a memory owner serves Mooncake's SSD tier from one of these directories. `remove` leaves its files."""
        for disk in self.disk_tiers:
            with _told(disk):
                if any(map(ssd_folder.is_served, ssd_folder.folders_in(disk.root))):
                    return True
        return False


@contextlib.contextmanager
def _told(tier: Tier) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        remedy = f"{error}; repair that, or run the command as a user who may write there"
        raise ConfigError(tier.setting, tier.place, remedy) from error


def _has_its_end(key: str, data: bytes) -> bool:
    """An object of format 2 ends with a tag of its block and a sum (`worker/memory/checksum.py`). A packed one says where it ends.

    Only an engine knows how many parts an object has. So the tag may be that of any part, and the sums are not checked.
    """
    number = FORMATS[key.partition("@")[0]]
    if number not in (CHECKED, PACKED):
        return bool(data)
    # `kvledger doctor` must start where packages are missing.
    import numpy as np
    from xxhash import xxh3_64_intdigest as xxh3

    from kvledger.worker.memory.packing import Header

    if number == PACKED and (header := Header.in_object(np.frombuffer(data, np.uint8))):
        return bool((header.parse(data[: header.size], np.array([len(data)]))[1] > 0).all())
    tag, block_key = int.from_bytes(data[-16:-8], "little"), _block_key(key).encode()
    return any(xxh3(block_key, part) == tag for part in range(_MOST_PARTS))


def _block_key(key: str) -> str:
    """The key that the object would have if one shard held the whole block. All shards make their tags from it."""
    start, shard, group, block_hash = key.rsplit("@", 3)
    return "@".join([start, "r0of1" if "of" in shard else "r0", group, block_hash])

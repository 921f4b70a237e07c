"""What lies in the folders of `disk_dir`: the objects for `kvledger keys`, and their removal. No store has to run."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from kvledger.cli.stored import key_prefixes
from kvledger.disk.folder import Folder
from kvledger.disk.place import folder_path
from kvledger.errors import ConfigError
from kvledger.keys import CHECKED, FORMATS
from kvledger.local_store import migration, restart
from kvledger.local_store.attachment import show_local_store, store_directory
from kvledger.mooncake.ssd_files import Bucket, StoredObject
from kvledger.settings.config import Settings

_MOST_PARTS = 1 << 16


def roots_of(settings: Settings, flag: str | None, *, asks_local_store: bool) -> list[Path]:
    """The folder of `--disk-dir`. Without the flag, the folders of the setting and of the local store.

    Raises ConfigError if the flag names no folder.
    """
    if flag is not None:
        try:
            root = folder_path(flag)
        except ValueError as error:
            raise ConfigError("--disk-dir", flag, str(error)) from error
        if not flag or not os.path.isdir(root):
            raise ConfigError("--disk-dir", flag, "there is no such folder; name the engines' disk_dir")
        return [root]
    names = [settings.disk_dir]
    if asks_local_store and settings.uses_local_store:
        names.append(local_store_folder(settings))
    roots = sorted({folder_path(name) for name in names if name})
    if len(roots) == 2 and roots[0].resolve() == roots[1].resolve():
        return roots[:1]  # two names of one folder would wait for each other's lock
    return roots


def local_store_folder(settings: Settings) -> str | None:
    """The folder that engines without a `disk_dir` get from the local store, also from a store that has crashed."""
    if (info := show_local_store(settings)) is not None:
        return info.disk if info.disk and not info.ssd_tier else None
    crashed = restart.recall(store_directory(settings))
    return crashed.disk_dir if crashed else None


class Files:
    """The objects in these folders, with those that still wait for their migration. Each method may raise ConfigError."""

    def __init__(self, roots: list[Path]) -> None:
        self.folders = [Folder(root) for root in roots]
        self.sizes: dict[str, int] = {}
        """The bytes of each object, after `scan`."""
        self._old: dict[str, tuple[Bucket, StoredObject]] = {}

    def describe(self) -> str:
        return " and ".join(str(folder.root) for folder in self.folders)

    def scan(self) -> None:
        for folder in self.folders:
            with _told(folder):
                for bucket, stored in migration.old_objects(folder.root):
                    self._old[stored.key] = bucket, stored
                    self.sizes[stored.key] = stored.size
                self.sizes.update((entry.key, entry.size) for entry in folder.entries())

    def is_broken(self, key: str) -> bool:
        """Whether a file of this object cannot be read, or is cut off. A file that has gone since the scan is not broken."""
        try:
            return not all(_has_its_end(key, data) for data in self._copies(key))
        except (OSError, ValueError):
            return True

    def _copies(self, key: str) -> Iterator[bytes]:
        for folder in self.folders:
            with contextlib.suppress(FileNotFoundError):
                yield folder.read(key)
        if key in self._old:
            bucket, stored = self._old[key]
            with contextlib.suppress(FileNotFoundError):
                yield bucket.read(stored)

    @contextlib.contextmanager
    def clearing(self) -> Iterator[None]:
        """No engine copies objects between memory and these folders meanwhile."""
        with contextlib.ExitStack() as locks:
            for folder in self.folders:
                with _told(folder):
                    locks.enter_context(folder.clearing())
            yield

    def remove(self, namespace: str) -> int:
        """Delete the namespace's files, and return their number. Call this within `clearing`."""
        prefixes, removed = key_prefixes(namespace), 0
        for folder in self.folders:
            with _told(folder):
                removed += migration.remove_old_objects(folder.root, prefixes)
                removed += sum(folder.clear(prefix) for prefix in prefixes)
        return removed


@contextlib.contextmanager
def _told(folder: Folder) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        remedy = f"{error}; repair that, or run the command as a user who may write this folder"
        raise ConfigError("disk_dir", str(folder.root), remedy) from error


def _has_its_end(key: str, data: bytes) -> bool:
    """An object of format 2 ends with a tag of its block and a sum (`worker/memory/checksum.py`). Other formats show no end.

    Only an engine knows how many parts an object has. So the tag may be that of any part, and the sums are not checked.
    """
    if FORMATS[key.partition("@")[0]] != CHECKED:
        return bool(data)
    from xxhash import xxh3_64_intdigest as xxh3  # `kvledger doctor` must start where packages are missing

    tag, block_key = int.from_bytes(data[-16:-8], "little"), _block_key(key).encode()
    return any(xxh3(block_key, part) == tag for part in range(_MOST_PARTS))


def _block_key(key: str) -> str:
    """The key that the object would have if one shard held the whole block. All shards make their tags from it."""
    start, shard, group, block_hash = key.rsplit("@", 3)
    return "@".join([start, "r0of1" if "of" in shard else "r0", group, block_hash])

"""Lets a local store come back after a crash with the settings that it had, whoever starts it.

A daemon writes its settings into the store's folder, and deletes the file when it ends in order. So the file of a store that
does not run was left by a crash. The file does not count after a reboot, or in a new container: those begin with new settings.
"""

import contextlib
import dataclasses
import json
import logging
import socket
from dataclasses import dataclass
from pathlib import Path

from kvledger.local_store.daemon_socket import why_not_private
from kvledger.local_store.own_files import own_file, write_whole

logger = logging.getLogger(__name__)

FILE_NAME = "settings.json"
_SO_NETNS_COOKIE = 71


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSettings:
    """What a local store is started with."""

    segment_bytes: int
    owners: int | None
    disk_dir: str | None
    """The disk tier that engines without a `disk_dir` inherit, from the store's starter or from `kvledger store`."""
    disk_size: int | None
    ssd_tier_dir: str | None
    """The folder of Mooncake's SSD tier, if `enable_offload` has asked for that tier."""


def remember(directory: Path, settings: StoreSettings) -> None:
    """Write the settings of the running store."""
    if why_not_private(directory):
        return
    noted = {"network": _network(), "settings": dataclasses.asdict(settings)}
    try:
        write_whole(_path(directory), json.dumps(noted).encode())
    except OSError as error:
        logger.warning("the store will lose its settings in a crash, because %s: %s", directory, error.strerror)


def recall(directory: Path) -> StoreSettings | None:
    """The settings of a store that has not ended in order. None if there are none, or if the file is damaged."""
    try:
        noted = None if why_not_private(directory) else _parse(_path(directory).read_bytes())
    except OSError:
        return None
    return noted[1] if noted is not None and noted[0] == _network() else None


def forget(directory: Path) -> None:
    """The next store uses the settings of whoever starts it."""
    if recall(directory) is not None:
        with contextlib.suppress(OSError):
            _path(directory).unlink()


def _path(directory: Path) -> Path:
    return own_file(directory, FILE_NAME, lambda content: _parse(content) is not None)


def _parse(content: bytes) -> tuple[str, StoreSettings] | None:
    try:
        noted = json.loads(content)
        return noted["network"], StoreSettings(**noted["settings"])
    except (ValueError, TypeError, KeyError, RecursionError):
        return None


def _network() -> str:
    """Names this boot and this network namespace. Each namespace has its own store, also if they share the folder."""
    boot, namespace = "", ""
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    # A namespace's inode number is used again, but its cookie is not. Linux has the cookie since 5.14.
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as any_socket:
        namespace = any_socket.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8).hex()
    return f"{boot} {namespace}"

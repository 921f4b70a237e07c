"""Notes which disk tiers the engines of a local store have used, so that `kvledger clear` finds all of them.

A disk tier's files outlive the store and a reboot, so its note must do that, too. Each note is one file that holds one path.
"""

import contextlib
import hashlib
import logging
import os
from pathlib import Path

from kvledger.local_store.daemon_socket import make_private, named_directory, why_not_private
from kvledger.local_store.own_files import write_whole
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

_DEFAULT_DIRECTORY = "/var/tmp/kvledger-{}"
"""A reboot empties /tmp. HOME would not do, because a service and a login of one user have different homes."""
_DIGITS = 16


def lasting_directory() -> Path:
    """Where this user's files outlive a reboot, if there is no `embedded_dir`."""
    return Path(_DEFAULT_DIRECTORY.format(os.geteuid()))


def notes_directory(settings: Settings) -> Path:
    """Raises as `named_directory`."""
    return named_directory(settings) or lasting_directory()


def note_of(directory: Path, disk_dir: str) -> Path:
    return directory / f"folder-{hashlib.sha256(os.fsencode(disk_dir)).hexdigest()[:_DIGITS]}"


def note(directory: Path, disk_dir: str) -> None:
    """Does not touch the disk tier itself, whose disk may hang. A failure costs a warning."""
    try:
        make_private(directory)
        if not os.path.lexists(note_of(directory, disk_dir)):
            write_whole(note_of(directory, disk_dir), os.fsencode(disk_dir), lasting=True)
    except OSError as error:
        logger.warning(
            "kvledger: the disk tier in %s cannot be noted in %s (%s), so `kvledger clear` may need --disk-dir for it; "
            "set embedded_dir to a directory that this user can write",
            disk_dir,
            directory,
            error,
        )


def noted(directory: Path) -> list[str]:
    """Notes that another user could have written do not count, because `clear` deletes files in these disk tiers."""
    if why_not_private(directory):
        return []
    disk_dirs = []
    for path in directory.glob("folder-" + "[0-9a-f]" * _DIGITS):
        with contextlib.suppress(FileNotFoundError):
            disk_dirs.append(os.fsdecode(path.read_bytes()))
    return sorted(filter(os.path.isabs, disk_dirs))

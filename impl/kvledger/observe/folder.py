"""What the scheduler's process says of the folder: the lines at the start, and how full it is. No call waits long for the disk."""

import logging
from concurrent.futures import Future, wait

from kvledger.background import call_in_thread
from kvledger.disk import place
from kvledger.disk.folder import Folder
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

WAIT_S = 2.0
_STAGED = (
    "kvledger: transfer_mode = 'direct' has no effect, because files are written from staging memory; "
    "for direct transfers remove disk_dir"
)


def open_folder(settings: Settings) -> int:
    """Open the engine's folder, and say what is wrong with it. Returns its limit in bytes; 0 without a working folder."""
    if (folder := settings.folder()) is None:
        return 0
    if settings.transfer_mode == "direct":
        logger.warning(_STAGED)
    try:
        warnings = call_in_thread("kvledger-folder", lambda: _open(folder)).result(WAIT_S)
    except OSError as error:  # a TimeoutError is one, too
        cause = str(error) or f"no answer within {WAIT_S:g} s"
        warnings = [f"disk_dir = {folder.root} cannot be used now ({cause}); this costs hits; repair that folder"]
    for line in warnings:
        logger.warning("kvledger: %s", line)
    return folder.limit_bytes


def _open(folder: Folder) -> list[str]:
    folder.open()
    return place.warnings(folder.root)


class FolderUsage:
    """Reads the folder's counters. A disk that hangs keeps only one thread."""

    def __init__(self, folder: Folder) -> None:
        self._folder = folder
        self._reading: Future[tuple[int, int]] | None = None

    def read(self) -> tuple[int, int] | None:
        """The bytes that are used, and the limit. None if the disk does not say."""
        if self._reading is None or self._reading.done():
            self._reading = call_in_thread("kvledger-folder", self._folder.usage)
        done, _ = wait([self._reading], WAIT_S)
        return self._reading.result() if done and self._reading.exception() is None else None

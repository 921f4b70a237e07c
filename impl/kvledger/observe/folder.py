"""What the scheduler's process says of the folder: the lines at the start, and its metrics. No call waits long for the disk."""

import logging
from concurrent.futures import Future, wait

from kvledger.ageing import WriteHistory
from kvledger.background import call_in_thread, call_within
from kvledger.disk import place
from kvledger.disk.folder import Folder
from kvledger.disk.limit import Figures
from kvledger.observe import metrics
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

WAIT_S = 2.0
DAY_S = 86_400.0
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
        warnings = call_within("kvledger-folder", lambda: _open(folder), WAIT_S)
    except OSError as error:  # a TimeoutError is one, too
        warnings = [f"disk_dir = {folder.root} cannot be used now ({error}); this costs hits; repair that folder"]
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
        self._reading: Future[Figures] | None = None
        self._history = WriteHistory()

    def read(self, store: str, now: float) -> dict[str, float]:
        """The folder's series. Empty if the disk does not say."""
        if self._reading is None or self._reading.done():
            self._reading = call_in_thread("kvledger-folder", self._folder.figures)
        if not wait([self._reading], WAIT_S).done or self._reading.exception() is not None:
            return {}
        figures = self._reading.result()
        readings: dict[str, float] = {
            metrics.STORE_USED.series(store, "disk"): figures.used_bytes,
            metrics.STORE_CAPACITY.series(store, "disk"): figures.limit_bytes,
        }
        if figures.evicted_after_s:
            readings[metrics.DISK_EVICTED_AGE.series(store)] = figures.evicted_after_s
        self._history.add(now, figures.written_bytes)
        if seconds := min(DAY_S, now - self._history.begins_at):
            readings[metrics.DISK_WRITES.series(store)] = self._history.age(now - seconds) * DAY_S / seconds
        return readings

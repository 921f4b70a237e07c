"""The folder in which several processes keep their metrics (`PROMETHEUS_MULTIPROC_DIR`). It may outlive a server."""

import contextlib
import os
from pathlib import Path

import psutil

GAUGE_MODE = "livemostrecent"
"""vLLM does not use this mode, so kvledger's gauges have their own files, which may be deleted when their process has ended."""


def shared_folder() -> Path | None:
    folder = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
    return Path(folder) if folder else None


def remove_gauges_of_ended_processes() -> None:
    """Otherwise a restarted server would go on showing its predecessor's state, such as a dead thread."""
    if (folder := shared_folder()) is None:
        return
    for file in folder.glob(f"gauge_{GAUGE_MODE}_*.db"):
        pid = file.stem.rpartition("_")[2]
        with contextlib.suppress(OSError, psutil.Error):
            if pid.isdecimal() and not _may_have_written(int(pid), file):
                file.unlink()


def _may_have_written(pid: int, file: Path) -> bool:
    """A restarted container gives out the same process ids again."""
    try:
        return bool(psutil.Process(pid).create_time() <= file.stat().st_mtime)
    except psutil.NoSuchProcess:
        return False

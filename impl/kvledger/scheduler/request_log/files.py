"""Appends to an engine's files in `record_dir`, and keeps the logs of all its engines within one limit."""

import contextlib
import os
import re
import time
from pathlib import Path

from kvledger.ageing import in_the_past

MOST_BYTES = 1 << 30
FILE_BYTES = 8 << 20
_NAME = re.compile(r"requests-[0-9a-f]{8}-\d+\.jsonl")


class LogFiles:
    """For one thread, which may hang as long as the disk does."""

    def __init__(self, directory: Path, engine: str) -> None:
        self._directory = directory
        self._engine = engine
        self._number = 0
        self._size = 0

    @property
    def begins_file(self) -> bool:
        """Whether the next lines are the first of their file."""
        return not self._size

    def append(self, lines: bytes) -> None:
        """Raises OSError. A write that fails leaves no cut line."""
        if self.begins_file:
            self._directory.mkdir(parents=True, exist_ok=True)
            self._delete_oldest()
        path = self._directory / f"requests-{self._engine}-{self._number:06}.jsonl"
        self._size = 0  # after a failure, the next write makes the directory again
        with open(path, "ab", buffering=0, opener=lambda name, flags: os.open(name, flags, 0o640)) as file:
            size = file.tell()
            try:
                while file.tell() < size + len(lines):
                    file.write(lines[file.tell() - size :])
            except OSError:
                file.truncate(size)
                raise
        if size + len(lines) < FILE_BYTES:
            self._size = size + len(lines)
        else:
            self._number += 1

    def _delete_oldest(self) -> None:
        files = {}
        for path in self._directory.iterdir():
            if _NAME.fullmatch(path.name):
                with contextlib.suppress(FileNotFoundError):
                    files[path] = path.lstat()
        times_ns = in_the_past([facts.st_mtime_ns for facts in files.values()], time.time_ns())
        room = MOST_BYTES - FILE_BYTES
        for _, path in sorted(zip(times_ns, files, strict=True), reverse=True):
            room -= files[path].st_size
            if room < 0:
                path.unlink(missing_ok=True)

"""Tells a write to a file from a change of its metadata.

`stat` cannot do that: a chmod leaves the same trace as a write in place that restores the mtime. inotify can, but it
knows only what happens on this host. So files that other hosts can write are also compared by samples of their content.
"""

import ctypes
import functools
import itertools
import os
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from kvledger.runtime.place import is_local

_MODIFY, _ATTRIB, _CLOSE_WRITE, _DELETE_SELF, _MOVE_SELF = 0x2, 0x4, 0x8, 0x400, 0x800
_WRITTEN = _MODIFY | _DELETE_SELF | _MOVE_SELF
_EVENT = struct.Struct("iIII")
"""inotify's event for a file, which has no name. It begins with the watch's number and the kind of the event."""
_OVERFLOW = -1
"""The number in the event which says that others were lost."""

_libc = ctypes.CDLL(None)


class FileState(NamedTuple):
    """Changes whenever the file is written or replaced. It lacks the device's number, which changes with each mount."""

    size: int
    mtime_ns: int
    ctime_ns: int
    inode: int

    @classmethod
    def of(cls, path: Path) -> "FileState":
        stat = path.stat()
        return cls(stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_ino)

    def is_same_file(self, other: "FileState | None") -> bool:
        """Whether the two states differ at most in their times, which is all that a change of metadata alters."""
        return other is not None and (self.size, self.inode) == (other.size, other.inode)


class FileWatch:
    """What has happened to some files since `add`. Without inotify, it goes by their states alone."""

    def __init__(self) -> None:
        self.states: dict[Path, FileState] = {}
        """Each file as it was at `add`. Any thread may read it, because `add` makes a new dictionary."""
        self._descriptor = -1
        self._numbers: dict[Path, int] = {}
        self._events: defaultdict[int, list[int]] = defaultdict(list)
        self._has_same_samples: Callable[[], bool] = lambda: False
        self._sampled: list[Path] = []

    def __reduce__(self) -> tuple[type, tuple[()], dict[str, object]]:
        """A copy has only the states, because the events can be read only once."""
        return FileWatch, (), {"states": self.states}

    def add(self, files: Iterable[Path]) -> None:
        """Begin to watch those of these files that are new. Raises OSError."""
        for file in files:
            if file in self.states:
                continue
            if self._descriptor < 0:
                self._descriptor = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            number = _libc.inotify_add_watch(self._descriptor, os.fsencode(file), _WRITTEN | _ATTRIB | _CLOSE_WRITE)
            if number >= 0:
                self._numbers[file] = number
            self.states = self.states | {file: FileState.of(file)}

    def sample(self, digest_of: Callable[[Sequence[Path]], str]) -> None:
        """Take samples of the watched files that other hosts can write. Raises OSError."""
        if files := [file for file in self.states if not is_local(file)]:
            before = digest_of(files)
            self._sampled, self._has_same_samples = files, functools.cache(lambda: digest_of(files) == before)

    def stop(self) -> None:
        """Take in the events, which the methods below need. A user has only a few of inotify's descriptors."""
        if self._descriptor < 0:
            return
        descriptor, self._descriptor = self._descriptor, -1
        with open(descriptor, "rb", buffering=0) as events:
            for number, kind, *_ in _EVENT.iter_unpack(events.read() or b""):
                self._events[number].append(kind)

    def is_untouched(self, file: Path) -> bool:
        return file.exists() and FileState.of(file) == self.states.get(file)

    def is_rewritten(self, file: Path) -> bool:
        """Whether the file is known to be new, gone, replaced or written."""
        is_same_file = file.exists() and FileState.of(file).is_same_file(self.states.get(file))
        return not is_same_file or any(kind & _WRITTEN for kind in self._events_of(file))

    def has_only_new_metadata(self, file: Path) -> bool:
        """Whether the file's metadata is known to have changed, and its content is known to be the same."""
        if file in self._sampled and not self.is_rewritten(
            file
        ):  # only a writer that restores the mtime needs the samples
            return FileState.of(file).mtime_ns == self.states[file].mtime_ns and self._has_same_samples()
        events = self._events_of(file)
        if self.is_rewritten(file) or _ATTRIB not in events or self._events[_OVERFLOW] or not is_local(file):
            return False
        # A write through a mapping shows only as the closing of a writable file. `touch` sets new times just before that.
        has_new_mtime = FileState.of(file).mtime_ns != self.states[file].mtime_ns
        before_closings = (before for before, kind in itertools.pairwise([0, *events]) if kind == _CLOSE_WRITE)
        return all(before == _ATTRIB and has_new_mtime for before in before_closings)

    def _events_of(self, file: Path) -> list[int]:
        return self._events[self._numbers[file]] if file in self._numbers else []


def is_newer_than_process(file: Path) -> bool:
    """Whether the file or its metadata has changed since this process began."""
    # psutil's own figure may be a second early, because it counts from a rounded boot time.
    since_boot: float = psutil.Process().create_time() - psutil.boot_time()
    return file.stat().st_ctime > time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + since_boot

"""Simulated time. Mooncake's master can read it, too, so that a lease covers the same requests on every machine."""

import contextlib
import mmap
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

HEAD_START_S = 30 * 86_400.0
"""A master's clock must stay ahead of real time. Otherwise a timed wait of Mooncake 0.3.14 never sleeps, and takes a core."""


class Clock:
    """Seconds that pass only when somebody says so."""

    def __init__(self, now: float = 0.0) -> None:
        self._now = now

    def __call__(self) -> float:
        return self._now

    def advance_to(self, moment: float) -> None:
        """A moment in the past changes nothing."""
        self._now = max(self._now, moment)

    def advance(self, seconds: float) -> None:
        self.advance_to(self._now + seconds)


class MasterClock(Clock):
    """A clock that a master reads, in seconds since 1970. Made by `master_clock`."""

    def __init__(self, shared_ns: memoryview, library: Path) -> None:
        super().__init__()
        self._shared_ns = shared_ns
        self.preload = f"{library} {os.environ.get('LD_PRELOAD', '')}"
        """`LD_PRELOAD` of that master."""
        self.advance_to(time.time() + HEAD_START_S)

    def advance_to(self, moment: float) -> None:
        super().advance_to(moment)
        self._shared_ns[0] = round(1e9 * self())


@contextlib.contextmanager
def master_clock() -> Iterator[MasterClock]:
    """Builds `clock.c`. Raises RuntimeError without gcc."""
    if not shutil.which("gcc"):
        raise RuntimeError("gcc is missing, and Mooncake's master cannot get a simulated clock without it; install gcc")
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        path, library = Path(folder, "clock"), Path(folder, "clock.so")
        source = Path(__file__).with_suffix(".c")
        command = ["gcc", "-O2", "-shared", "-fPIC", f'-DCLOCK_FILE="{path}"', str(source), "-o", str(library)]
        subprocess.run(command, check=True, timeout=120)
        path.write_bytes(bytes(8))
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory, memoryview(memory).cast("q") as shared:
            yield MasterClock(shared, library)

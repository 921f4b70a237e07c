"""The simulated time of a replay. Mooncake's master reads it, too, so a lease covers the same requests on every machine."""

import contextlib
import mmap
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path


class Clock:
    """Seconds since 1970. They pass only when the replay says so. Made by `running_clock`."""

    def __init__(self, shared_ns: memoryview, library: Path) -> None:
        self._shared_ns = shared_ns
        self._now = 0.0
        self.preload = f"{library} {os.environ.get('LD_PRELOAD', '')}"
        """`LD_PRELOAD` of a master that reads this clock."""
        self.advance_to(time.time())

    def __call__(self) -> float:
        return self._now

    def advance_to(self, moment: float) -> None:
        """A moment in the past changes nothing."""
        self._now = max(self._now, moment)
        self._shared_ns[0] = round(1e9 * self._now)

    def advance(self, seconds: float) -> None:
        self.advance_to(self._now + seconds)


@contextlib.contextmanager
def running_clock() -> Iterator[Clock]:
    """Builds `clock.c`. Raises RuntimeError without gcc."""
    if not shutil.which("gcc"):
        raise RuntimeError("a replay needs gcc, to give Mooncake's master the trace's time; install gcc")
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        path, library = Path(folder, "clock"), Path(folder, "clock.so")
        source = Path(__file__).with_suffix(".c")
        command = ["gcc", "-O2", "-shared", "-fPIC", f'-DCLOCK_FILE="{path}"', str(source), "-o", str(library)]
        subprocess.run(command, check=True, timeout=120)
        path.write_bytes(bytes(8))
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory, memoryview(memory).cast("q") as shared:
            yield Clock(shared, library)

"""Other processes of a test, and waits with a limit."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.children import end_session, start_session
from tests.support.limits import HANG_S


def python(
    *arguments: str, folder: Path | None = None, timeout_s: float = 300, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a Python to its end. It has this process's import path, unless the variables name another."""
    command, env = [sys.executable, *arguments], environment(**variables)
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=timeout_s, check=False)


@contextlib.contextmanager
def running(command: list[str], log: Path, **variables: str) -> Iterator[None]:
    """The command runs during the block."""
    process = start_session(command, log, env=environment(**variables))
    try:
        yield
    finally:
        end_session(process)


def environment(**variables: str) -> dict[str, str]:
    """This process's environment and import path, and these variables."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path)), **variables}


def processes_with(text: str, part: str) -> list[str]:
    """Command lines of the processes whose "cmdline" or "environ" contains the text."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has ended, or belongs to another user
            if text.encode() in (process / part).read_bytes():
                found.append((process / "cmdline").read_text(errors="replace").replace("\0", " "))
    return found


def wait_until(holds: Callable[[], object], timeout_s: float = HANG_S, pause_s: float = 0.01) -> None:
    """Poll for a state that has no event. The test fails after the limit."""
    deadline = time.monotonic() + timeout_s
    while not holds():
        assert time.monotonic() < deadline, f"the condition does not hold after {timeout_s:g} s"
        time.sleep(pause_s)


@contextlib.contextmanager
def frozen(pid: int) -> Iterator[None]:
    """The process stands still during the block."""
    try:
        freeze(pid)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def freeze(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: "T (stopped)" in Path(f"/proc/{pid}/status").read_text())

"""Child processes: started in a session of their own, logged to a file, heard through a progress pipe."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from harness.progress import FD_VARIABLE

BOUND_S = 3600.0  # far above any run, so that one that hangs ends
TAIL_LINES = 25
Event = dict[str, Any]


class ChildError(Exception):
    """A child process did not end well; ``tail`` is the end of its log."""

    def __init__(self, name: str, code: int, log: Path, bound_s: float) -> None:
        lines = log.read_text(errors="replace").splitlines()
        self.tail = "\n".join(lines[-TAIL_LINES:])
        killed = f" (killed: out of memory, or not done after {bound_s:g} s)" if code == -signal.SIGKILL else ""
        super().__init__(f"the {name} process ended with code {code}{killed}")
        self.add_note(self.tail)


def run_module(
    module: str,
    order: Mapping[str, Any],
    stem: Path,
    environment: Mapping[str, str],
    hear: Callable[[Event], None] = lambda _: None,
    *,
    log: Path | None = None,
) -> dict[str, Any]:
    """The result of a module that calls `child_main`. The names of its files begin with ``stem``. Raises ChildError."""
    told, result = Path(f"{stem}.order.json"), Path(f"{stem}.json")
    told.write_text(json.dumps(order))
    run_child(stem.name, ["-m", module, str(told), str(result)], environment, log or Path(f"{stem}.log"), hear)
    values: dict[str, Any] = json.loads(result.read_text())
    return values


def run_child(
    name: str,
    arguments: list[str],
    environment: Mapping[str, str],
    log: Path,
    hear: Callable[[Event], None],
    bound_s: float = BOUND_S,
) -> None:
    """Runs ``python <arguments>`` to its end and hands each of its events to ``hear``. Nothing that it starts outlives
    it, nor this process if it makes a ``Progress``.

    Raises ChildError if it does not end with code 0 within ``bound_s`` seconds."""
    reading, writing = os.pipe()
    with os.fdopen(reading, encoding="utf-8") as events:
        try:
            variables = {**environment, FD_VARIABLE: str(writing)}
            child = start_session([sys.executable, *arguments], log, env=variables, pass_fds=[writing])
        finally:
            os.close(writing)
        bound = threading.Timer(bound_s, end_session, [child])
        bound.start()
        try:
            for line in events:
                hear(json.loads(line))
            code = child.wait()
        finally:
            bound.cancel()
            end_session(child)
    if code:
        raise ChildError(name, code, log, bound_s)


def start_session(command: list[str], log: Path, mode: str = "wb", **options: Any) -> subprocess.Popen[bytes]:
    """Starts a child for `end_session`. Its output goes to the log; ``options`` are those of Popen."""
    with open(log, mode) as output:
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        return subprocess.Popen(command, start_new_session=True, **streams | options)


def end_session(child: subprocess.Popen[bytes]) -> None:
    """Kills the child and what it has started; that may be all gone already."""
    try:
        os.killpg(child.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    child.wait()

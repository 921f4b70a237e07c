"""Child processes: started in a session of their own, logged to a file, heard through a progress pipe."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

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


class CallError(Exception):
    """A command has raised an exception in the child, which goes on running. The message has the child's traceback."""


@dataclass(frozen=True, slots=True)
class Child:
    """The parent's end of a child process. Made by `running_child`."""

    name: str
    process: subprocess.Popen[bytes]
    pipe: IO[str]
    log: Path

    def listen(self, hear: Callable[[Event], None], bound_s: float) -> None:
        """Hands each event to ``hear``. Raises ChildError unless the child ends with code 0 within ``bound_s`` seconds."""
        with self._killed_after(bound_s):
            for line in self.pipe:
                hear(json.loads(line))
            if code := self.process.wait():
                raise ChildError(self.name, code, self.log, bound_s)

    def ask(self, question: Mapping[str, Any], bound_s: float) -> Event:
        """Writes a JSON line to the child's input, and returns its next event. Raises ChildError if none comes."""
        with self._killed_after(bound_s):
            if self.process.stdin:
                with contextlib.suppress(BrokenPipeError):  # the child has ended, and its log says why
                    self.process.stdin.write(json.dumps(question).encode() + b"\n")
            if not (line := self.pipe.readline()):
                raise ChildError(self.name, self.process.wait(), self.log, bound_s)
        event: Event = json.loads(line)
        return event

    def call(self, name: str, options: Mapping[str, Any], bound_s: float) -> Any:
        """Runs a command of an engine (`engine`, `async_engine`), and returns its result. Raises CallError or ChildError."""
        reply = self.ask({"name": name, "options": options}, bound_s)
        if reply["event"] == "error":
            raise CallError(f"{reply['value']}see {self.log}")
        return reply["value"]

    @contextlib.contextmanager
    def _killed_after(self, bound_s: float) -> Iterator[None]:
        bound = threading.Timer(bound_s, end_session, [self.process])
        bound.start()
        try:
            yield
        finally:
            bound.cancel()

    def signal(self, number: int) -> None:
        """Sends the signal to the child and to all that it has started."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)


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
    with running_module(module, order, stem, environment, log=log) as child:
        child.listen(hear, BOUND_S)
    values: dict[str, Any] = json.loads(Path(f"{stem}.json").read_text())
    return values


def running_module(
    module: str, order: Mapping[str, Any], stem: Path, environment: Mapping[str, str], *, log: Path | None = None
) -> contextlib.AbstractContextManager[Child]:
    """Like `run_module`, but the child runs beside the caller's block, which can send it commands."""
    told = Path(f"{stem}.order.json")
    told.write_text(json.dumps(order))
    arguments = ["-m", module, str(told), f"{stem}.json"]
    return running_child(stem.name, arguments, environment, log or Path(f"{stem}.log"))


def run_child(
    name: str,
    arguments: list[str],
    environment: Mapping[str, str],
    log: Path,
    hear: Callable[[Event], None],
    bound_s: float = BOUND_S,
) -> None:
    """Runs ``python <arguments>`` to its end and hands each of its events to ``hear``.

    Raises ChildError if it does not end with code 0 within ``bound_s`` seconds."""
    with running_child(name, arguments, environment, log) as child:
        child.listen(hear, bound_s)


@contextlib.contextmanager
def running_child(name: str, arguments: list[str], environment: Mapping[str, str], log: Path) -> Iterator[Child]:
    """``python <arguments>``. None of its processes outlives the block, nor this process if it makes a ``Progress``."""
    reading, writing = os.pipe()
    with os.fdopen(reading, encoding="utf-8") as pipe:
        try:
            command, variables = [sys.executable, *arguments], {**environment, FD_VARIABLE: str(writing)}
            process = start_session(command, log, env=variables, pass_fds=[writing], stdin=subprocess.PIPE, bufsize=0)
        finally:
            os.close(writing)
        with process:
            try:
                yield Child(name, process, pipe, log)
            finally:
                end_session(process)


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

"""The terminal of a run. It shows progress and the result; whatever the connector and vLLM print goes to a log."""

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

from kvledger_conformance.usage import UsageError

MARKS_PER_LINE = 70


class Screen:
    """With `verbose`, a line for each scenario; else a mark, as pytest prints it. The log always gets the lines."""

    def __init__(self, terminal: TextIO, log: TextIO, *, verbose: bool) -> None:
        self._terminal, self._log, self._verbose = terminal, log, verbose
        self._stage, self._marks = "", 0

    def show(self, text: str) -> None:
        self._end_marks()
        print(text, file=self._terminal, flush=True)

    def detail(self, line: str) -> None:
        print(line, file=self._log, flush=True)
        if self._verbose:
            self.show(line)

    def progress(self, stage: str, mark: str, done: int, total: int) -> None:
        """One more piece of a stage is over."""
        if self._verbose:
            return
        if stage != self._stage:
            self._end_marks()
        label = "" if self._marks else f"{stage:11}"
        self._stage, self._marks = stage, self._marks + 1
        print(label + mark, end="", file=self._terminal, flush=True)
        if self._marks == MARKS_PER_LINE or done == total:
            self._end_marks(f" {done}/{total}")

    def _end_marks(self, count: str = "") -> None:
        if self._marks:
            print(count, file=self._terminal, flush=True)
        self._marks = 0


@contextlib.contextmanager
def opened(path: Path | None, *, verbose: bool) -> Iterator[Screen]:
    """Inside the block, the process's standard output and error lead into the log, also for native code.

    Raises:
        UsageError: the log cannot be written.
    """
    with contextlib.ExitStack() as stack:
        path = path or _new_log()
        try:
            log = stack.enter_context(path.open("w", encoding="utf-8", errors="replace"))
        except OSError as error:
            raise UsageError(f"--log {path} cannot be written: {error.strerror}", "name another file") from error
        terminal = sys.stdout
        if terminal is sys.__stdout__:
            terminal = stack.enter_context(open(os.dup(1), "w", encoding=sys.stdout.encoding, errors="replace"))
        for stream, descriptor in ((sys.stdout, 1), (sys.stderr, 2)):
            stack.enter_context(_redirected(stream, descriptor, log))
        screen = Screen(terminal, log, verbose=verbose)
        screen.show(f"The connector's log and the whole stories go to {path}")
        yield screen


def _new_log() -> Path:
    descriptor, name = tempfile.mkstemp(prefix="kvledger-conformance-", suffix=".log")
    os.close(descriptor)
    return Path(name)


@contextlib.contextmanager
def _redirected(stream: TextIO, descriptor: int, log: TextIO) -> Iterator[None]:
    stream.flush()
    before = os.dup(descriptor)
    os.dup2(log.fileno(), descriptor)
    try:
        yield
    finally:
        stream.flush()
        os.dup2(before, descriptor)
        os.close(before)

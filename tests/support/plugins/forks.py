"""Runs each test file in a fork of its own, so that files share no heap, thread or variable.

The forks inherit the imports of the collection, which take longer than most files do.
pytest-xdist would collect in each process, and would run many files there. Its `-n` still works, and turns the forks off.
"""

import contextlib
import gc
import itertools
import os
import signal
import sys
import traceback
import warnings
from collections import deque
from multiprocessing.connection import Connection, Pipe, wait

import pytest
from _pytest.runner import runtestprotocol

from kvledger.runtime.syscalls import pidfd_open

END_TIMEOUT_S = 60.0
"""How long an interrupted fork may take to end its stores and engines."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--jobs", type=int, default=1, metavar="N", help="test files at a time")


class Sender:
    """The plugin within a fork. It sends all results to the parent, which shows them."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
        serialize = item.config.hook.pytest_report_to_serializable
        self._pipe.send([serialize(config=item.config, report=report) for report in reports])
        return True


def run_file(items: list[pytest.Item], pipe: Connection) -> None:
    config = items[0].config
    if capture := config.pluginmanager.getplugin("capturemanager"):  # else all forks would write to one file
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
    config.pluginmanager.register(Sender(pipe))
    try:
        for item, following in itertools.zip_longest(items, items[1:]):
            config.hook.pytest_runtest_protocol(item=item, nextitem=following)
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # both the terminal and the parent may interrupt the fork
        items[0].session._setupstate.teardown_exact(None)


class Fork:
    """The parent's view of one fork. `items` are the tests that have no result yet."""

    def __init__(self, items: list[pytest.Item]) -> None:
        self.items = deque(items)
        self.exit_code: int | None = None
        self.pipe, other_end = Pipe(duplex=False)
        sys.stdout.flush()
        # The imports have started native threads, such as those of Mooncake's client for etcd. They are idle here.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            self._pid = os.fork()
        if self._pid == 0:
            try:
                self.pipe.close()
                run_file(items, other_end)
            except Exception:  # noqa: BLE001 - the parent fails the test that has no result
                traceback.print_exc()
            finally:
                sys.stdout.flush()
                os._exit(0)
        other_end.close()

    def show_results(self, config: pytest.Config) -> None:
        """The pipe cannot tell the fork's end, because a test's own children may keep it open."""
        pid, status = os.waitpid(self._pid, os.WNOHANG)
        if pid:
            self.exit_code = os.waitstatus_to_exitcode(status)
        with contextlib.suppress(EOFError):
            while self.pipe.poll():
                restore = config.hook.pytest_report_from_serializable
                self._show([restore(config=config, data=data) for data in self.pipe.recv()])
        if pid and self.items:
            item, why = self.items[0], f"The test's process ended with code {self.exit_code}."
            self._show([pytest.TestReport(item.nodeid, item.location, {}, "failed", why, "call")])

    def _show(self, reports: list[pytest.TestReport]) -> None:
        item = self.items.popleft()
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)

    def end(self) -> None:
        """Interrupt the fork, and wait while it ends its fixtures."""
        os.kill(self._pid, signal.SIGINT)
        with open(pidfd_open(self._pid), "rb") as process:
            if not wait([process], END_TIMEOUT_S):
                os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    config = session.config
    files = deque(list(items) for _, items in itertools.groupby(session.items, lambda item: item.path))
    # A debugger, and a program that calls `pytest.main` with its own plugins, must see the tests run.
    is_watched = config.option.usepdb or config.invocation_params.plugins
    cannot_run = session.testsfailed and not config.option.continue_on_collection_errors
    if len(files) < 2 or is_watched or cannot_run or config.option.collectonly:
        return None
    os.environ["TEST_RUNNER_PID"] = str(os.getpid())
    config._tmp_path_factory.getbasetemp()  # else each fork would make its own, and remove those of other forks
    gc.freeze()  # else the garbage collector of each fork would look at all imports, and copy their pages
    forks: list[Fork] = []
    try:
        while (files or forks) and not session.shouldfail:
            while files and len(forks) < max(1, config.option.jobs):
                forks.append(Fork(files.popleft()))
            wait([fork.pipe for fork in forks], timeout=1.0)
            for fork in forks:
                fork.show_results(config)
                if fork.exit_code is not None and fork.items:
                    files.appendleft(list(fork.items))
            forks = [fork for fork in forks if fork.exit_code is None]
    finally:
        for fork in forks:
            if fork.exit_code is None:
                fork.end()
    return True

"""Child processes: none outlives its parent, and one that fails says why."""

import ctypes
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.children import ChildError, Event, run_child, running_child
from kvledger.runtime.syscalls import pidfd_open
from tests.support.limits import HANG_S

PIDFD_SEND_SIGNAL = 424
"""The number of a system call that conda-forge's Python lacks."""

ROOT = Path(__file__).resolve().parents[2]
# As an engine with a rank: the child has a child of its own, which knows nothing of pipes.
TREE = """
import os, signal, subprocess, sys
from harness.progress import Progress
progress = Progress()
rank = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
progress.send("up", pids=[os.getpid(), rank.pid])
signal.pause()
"""
PARENT = f"""
import os, signal, sys
from pathlib import Path
from harness.children import run_child
def hear(event):
    if sys.argv[2] == "stopped":  # as a benchmark leaves an engine while another engine runs
        os.killpg(event["pids"][0], signal.SIGSTOP)
        os.waitpid(event["pids"][0], os.WUNTRACED)
    print(*event["pids"], flush=True)
run_child("tree", ["-c", {TREE!r}], os.environ, Path(sys.argv[1]), hear)
"""
INVERSE = """
import json, sys
from harness.progress import Progress
progress = Progress()
for line in sys.stdin:
    progress.send("answer", inverse=1 / json.loads(line)["n"])
"""
STORE = """
import pathlib, signal, sys
from harness.cluster import running_cluster
with running_cluster(pathlib.Path(sys.argv[1]), 16 << 20) as cluster:
    print(*cluster.pids, flush=True)
    signal.pause()
"""


@pytest.fixture
def watched() -> Iterator[list[int]]:
    """Descriptors of processes that a test waits for, though they are nobody's children here; ended with the test."""
    fds: list[int] = []
    yield fds
    for fd in fds:
        if not ended([fd], 0.0):
            ctypes.CDLL(None).syscall(PIDFD_SEND_SIGNAL, fd, int(signal.SIGKILL), None, 0)
        os.close(fd)


def ended(fds: list[int], within_s: float = HANG_S) -> bool:
    deadline = time.monotonic() + within_s
    return all(select.select([fd], [], [], max(0.0, deadline - time.monotonic()))[0] for fd in fds)


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_children_end_with_a_parent_that_is_killed(tmp_path: Path, watched: list[int], state: str) -> None:
    command = [sys.executable, "-c", PARENT, str(tmp_path / "log"), state]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        watched += [pidfd_open(int(pid)) for pid in parent.stdout.readline().split()]
        assert len(watched) == 2
        assert not any(ended([fd], 0.0) for fd in watched)
        parent.kill()
        assert ended(watched)


def test_a_store_ends_with_a_parent_that_is_killed(tmp_path: Path, watched: list[int]) -> None:
    with subprocess.Popen([sys.executable, "-c", STORE, str(tmp_path)], cwd=ROOT, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        watched += [pidfd_open(int(pid)) for pid in parent.stdout.readline().split()]
        assert [ended([fd], 0.0) for fd in watched] == [False, False]
        parent.kill()
        assert ended(watched)


def test_children_end_when_the_parent_stops_listening(tmp_path: Path, watched: list[int]) -> None:
    def interrupt(event: Event) -> None:
        watched.extend(pidfd_open(pid) for pid in event["pids"])
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_child("tree", ["-c", TREE], os.environ | {"PYTHONPATH": str(ROOT)}, tmp_path / "log", interrupt)
    assert ended(watched)


def test_a_child_that_hangs_is_ended_and_named(tmp_path: Path) -> None:
    with pytest.raises(ChildError, match=r"the engine process ended with code -9 \(.*not done after 0.1 s\)"):
        run_child("engine", ["-c", "import signal; signal.pause()"], os.environ, tmp_path / "log", print, bound_s=0.1)


def test_a_child_that_fails_leaves_the_end_of_its_log(tmp_path: Path) -> None:
    with pytest.raises(ChildError, match="the engine process ended with code 1") as problem:
        run_child("engine", ["-c", "raise RuntimeError('no room')"], os.environ, tmp_path / "log", print)
    assert problem.value.tail.endswith("RuntimeError: no room")


def test_a_child_answers_each_question_until_it_fails(tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with running_child("engine", ["-c", INVERSE], environment, tmp_path / "log") as child:
        long = "x" * (1 << 20)  # more than a pipe holds
        assert [child.ask({"n": n, "text": long}, HANG_S)["inverse"] for n in (2, 4)] == [0.5, 0.25]
        for _ in range(2):
            with pytest.raises(ChildError, match="the engine process ended with code 1") as problem:
                child.ask({"n": 0}, HANG_S)
            assert "ZeroDivisionError" in problem.value.tail

"""A fork of the warm process behaves as a new Python would. Here the warm process imports a small module in place of vLLM."""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys

import psutil
import pytest

from kvledger.runtime.syscalls import pidfd_open
from tests.support import warm
from tests.support.processes import python

BOUND_S = 120.0
IN_PLACE_OF_VLLM = "colorsys"
ENGINE = f"""# from vllm import: these words make the program an engine
import json, os, signal, subprocess, sys
forked = {IN_PLACE_OF_VLLM!r} in sys.modules
"""
WITH_RANK = """
rank = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
print(os.getpid(), rank.pid, os.getppid(), flush=True)
signal.pause()
"""


@pytest.fixture
def runner(monkeypatch):
    """The process with which the warm process ends."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        monkeypatch.setenv("TEST_RUNNER_PID", str(process.pid))
        yield process


@pytest.fixture
def folder(tmp_path_factory):
    """Its path is short enough for a socket."""
    return tmp_path_factory.mktemp("w")


@pytest.fixture
def variables(runner, folder):
    return warm.forking(folder, [IN_PLACE_OF_VLLM])


def test_each_fork_has_its_own_arguments_variables_folder_output_and_exit_code(variables, tmp_path):
    program = ENGINE + "print(json.dumps([forked, sys.argv[1:], os.getenv('OWN'), os.getcwd()])); sys.exit(7)"
    for own in ({"OWN": "1"}, {}):
        run = python("-c", program, "a b", folder=tmp_path, **variables, **own)
        assert (run.returncode, json.loads(run.stdout)) == (7, [True, ["a b"], own.get("OWN"), str(tmp_path)])


def test_a_second_file_finds_the_warm_process_of_the_first(variables, folder):
    again = warm.forking(folder, [])
    assert python("-c", ENGINE + "print(forked)", **again).stdout == "True\n"


def test_the_children_of_multiprocessing_are_forked_too(variables):
    program = f"""
import concurrent.futures, multiprocessing
with concurrent.futures.ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as ranks:
    print(*ranks.map(eval, ["{IN_PLACE_OF_VLLM!r} in __import__('sys').modules"] * 2))
"""
    assert python("-c", ENGINE + program, **variables).stdout == "True True\n"


@pytest.mark.parametrize("own", [{"VLLM_LOGGING_LEVEL": "DEBUG"}, {"PYTHONOPTIMIZE": "1"}, {warm.VARIABLE: ""}])
def test_another_value_of_a_variable_that_imports_read_gives_a_new_process(variables, own):
    assert python("-c", ENGINE + "print(forked)", **variables | own).stdout == "False\n"


@pytest.mark.parametrize("end", ["terminate", "kill", "end of the tests"])
def test_no_process_of_a_fork_outlives_its_stand_in_or_the_tests(variables, runner, end):
    command = [sys.executable, "-c", ENGINE + WITH_RANK]
    with contextlib.ExitStack() as stack:
        engine = stack.enter_context(subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE))
        stack.callback(engine.kill)
        *pids, watcher = map(int, engine.stdout.readline().split())
        if end == "end of the tests":
            pids.append(psutil.Process(watcher).ppid())  # the warm process
        family = [stack.enter_context(open(pidfd_open(pid), "rb")) for pid in (*pids, watcher)]

        {"terminate": engine.terminate, "kill": engine.kill, "end of the tests": runner.kill}[end]()

        assert engine.wait(BOUND_S) == -(signal.SIGTERM if end == "terminate" else signal.SIGKILL)
        assert all(select.select([process], [], [], BOUND_S)[0] for process in family)

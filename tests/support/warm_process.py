"""Imports vLLM once, and forks for each process of an engine. `warm.py` starts it, and `stand_in/` asks it.

`python -m tests.support.warm_process LISTENER RUNNER MODULE...` gets a listening socket and a pidfd, and ends with that process.
A fork has the arguments, variables, open files, folder, import path and namespaces of its stand-in, and its own process group.
"""

import contextlib
import ctypes
import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
from typing import Any

PIDFD_OPEN = 434
"""conda-forge's Python lacks this system call. kvledger has it, but a fork may have to import another release of kvledger."""

MOST_BYTES, MOST_DESCRIPTORS = 1 << 20, 250


def main() -> None:
    listener, runner = socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])
    before = dict(os.environ)
    gc.disable()  # the imports make a million objects that stay
    for module in sys.argv[3:]:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    set_by_imports = dict(os.environ.items() - before.items())
    sys.stdout.flush()

    connection = accept_in_fork(listener, runner)
    message, descriptors, _, _ = socket.recv_fds(connection, MOST_BYTES, MOST_DESCRIPTORS)
    if not message:  # somebody has only looked whether this process runs
        os._exit(0)
    if fork := os.fork():
        for descriptor in descriptors:
            os.close(descriptor)
        watch(fork, connection, runner)
        os._exit(0)
    connection.close()
    os.close(runner)
    request = json.loads(message)
    request["environment"] |= set_by_imports
    take_over(request, descriptors)
    run(*request["arguments"])


def accept_in_fork(listener: socket.socket, runner: int) -> socket.socket:
    """Returns only in forks, each with one connection."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for them
    while runner not in select.select([listener, runner], [], [])[0]:
        connection, _ = listener.accept()
        if not os.fork():
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.close()
            return connection
        connection.close()
    os._exit(0)


def watch(fork: int, stand_in: socket.socket, runner: int) -> None:
    """Passes signals on until the fork, its stand-in or the tests end. Then kills what is left, and tells the exit code."""
    ends = [stand_in, ctypes.CDLL(None).syscall(PIDFD_OPEN, fork, 0), runner]
    while select.select(ends, [], [])[0] == [stand_in] and (number := stand_in.recv(1)):
        os.kill(fork, number[0])
    for kill in (os.kill, os.killpg):
        with contextlib.suppress(ProcessLookupError):  # the fork has no group yet
            kill(fork, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(fork, 0)[1])
    with contextlib.suppress(OSError):  # the stand-in has ended
        stand_in.send(str(code).encode())


def take_over(request: dict[str, Any], descriptors: list[int]) -> None:
    """Gives this process the surroundings of its stand-in."""
    os.setsid()
    # A received descriptor may have the number that another descriptor is to get.
    spares = [fcntl.fcntl(one, fcntl.F_DUPFD, max(request["descriptors"]) + 1) for one in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for spare, number in zip(spares, request["descriptors"], strict=True):
        os.dup2(spare, number)
        os.close(spare)
    for kind in ("net", "mnt"):  # `ip netns exec` changes these
        theirs = f"/proc/{request['pid']}/ns/{kind}"
        if not os.path.samefile(theirs, f"/proc/self/ns/{kind}"):
            with open(theirs, "rb") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), "setns has failed", theirs)
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.path[:] = request["path"]
    tempfile.tempdir = None  # TMPDIR is read again
    if values := sys.modules.get("prometheus_client.values"):
        values.ValueClass = values.get_value_class()  # PROMETHEUS_MULTIPROC_DIR, too; vLLM sets it for several servers


def run(option: str, program: str, *arguments: str) -> None:
    """Runs the program as `python -m` or `python -c` would."""
    sys.argv = [option, *arguments]
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        sys.modules["__main__"] = module = type(sys)("__main__")
        exec(program, vars(module))


if __name__ == "__main__":
    main()

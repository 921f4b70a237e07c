"""A Python that is about to import vLLM lets the warm process run its program, and stands in for that fork.

Python imports this file at its start if this folder is on PYTHONPATH. So the commands under test need not know of forks.
The stand-in passes signals on, and ends as the fork ends. If the stand-in is killed, the fork's process group is killed.
"""

import contextlib
import json
import os
import signal
import socket
import sys
from typing import NoReturn

MODULES = (
    "kvledger.cli.serve",
    "kvledger.cli.verify.server",
    "harness.engine",
    "harness.async_engine",
    "vllm.",
    "tests.real.e2e.",
)
"""The beginnings of the modules that run an engine. vLLM starts its other processes through `multiprocessing`."""


def program() -> list[str]:
    """The arguments from `-m` or `-c` on, if they name a process of an engine."""
    for place, argument in enumerate(sys.orig_argv[:-1]):
        if argument in ("-m", "-c"):
            name = sys.orig_argv[place + 1]
            is_engine = name.startswith(MODULES) or "--multiprocessing-fork" in sys.argv or "from vllm import" in name
            return sys.orig_argv[place:] if is_engine else []
    return []


def stand_in(address: str, arguments: list[str]) -> NoReturn:
    descriptors = [int(name) for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")]
    request = {
        "arguments": arguments,
        "descriptors": descriptors,
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "path": sys.path if sys.flags.safe_path else [os.getcwd(), *sys.path],
        "pid": os.getpid(),
    }
    warm = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    warm.connect(address)
    socket.send_fds(warm, [json.dumps(request).encode()], descriptors)
    for descriptor in set(descriptors) - {0, 1, 2}:
        os.close(descriptor)  # the reader of a pipe must notice when the fork closes it

    def pass_on(number: int, _: object) -> None:
        with contextlib.suppress(OSError):  # the fork has just ended
            warm.send(bytes([number]))

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    code = int(warm.recv(16))
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def main() -> None:
    if not (os.environ.get("TEST_WARM_PROCESS") and (arguments := program())):
        return
    warm = json.loads(os.environ["TEST_WARM_PROCESS"])
    if others := [name for name, value in warm["variables"].items() if os.environ.get(name) != value]:
        print(f"this process is not forked, because the warm process has other values of {others}", file=sys.stderr)
        return
    try:
        stand_in(warm["address"], arguments)
    except (OSError, ValueError) as error:  # Python would print an exception of this file, and run the program
        print(f"the warm process has ended ({error!r}); see {warm['log']}", file=sys.stderr, flush=True)
        os._exit(1)


main()

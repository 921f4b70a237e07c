"""A Mooncake master with a chosen lease, and one memory owner. Both run in other processes."""

import contextlib
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Iterator
from unittest import mock

from bench.stores import LONG_QUEUE
from kvledger.local_store.daemon import master_command
from kvledger.local_store.owners import Owners
from kvledger.local_store.ports import free_ports
from kvledger.mooncake.client import master_answers
from kvledger.mooncake.host.memory import check_segment
from kvledger.settings.config import load_settings

DEFAULT_LEASE_S = 10.0
START_S = 60.0


@contextlib.contextmanager
def running(size: int, lease_s: float = DEFAULT_LEASE_S) -> Iterator[str]:
    """Yields the address of an empty store of `size` bytes. Raises RuntimeError if the store does not start."""
    check_segment(size, source="the replay; --requests makes its stores smaller")
    command = [sys.executable, "-m", __name__, str(size), str(round(lease_s * 1000))]
    with (
        mock.patch.dict(os.environ, LONG_QUEUE),
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child,
    ):
        if not (address := child.stdout and child.stdout.readline().strip()):
            raise RuntimeError(f"the store of {size} bytes did not start; the log has the reason")
        yield address


def _serve(size: int, lease_ms: int) -> None:
    """Returns when the parent closes the pipe, or dies."""
    port, metrics_port = free_ports(2)
    address, deadline = f"127.0.0.1:{port}", time.monotonic() + START_S
    subprocess.Popen([*master_command(port, metrics_port), f"--default_kv_lease_ttl={lease_ms}"], stdout=sys.stderr)
    while not master_answers(address, 1.0) and time.monotonic() < deadline:
        time.sleep(0.05)
    owners = Owners(load_settings({"master_server_address": address, "local_hostname": "127.0.0.1"}, {}))
    owners.add(size, 1)
    print(address, flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    os.setsid()
    try:
        _serve(*map(int, sys.argv[1:]))
    except Exception:  # noqa: BLE001 - Python would print it only after the kill
        traceback.print_exc()
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)  # also ends the master; an orderly end would take seconds

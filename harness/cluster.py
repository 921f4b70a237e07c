"""A Mooncake master and a memory owner, each a process that can be killed and started again: the store that operators run."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.children import end_session, start_session
from kvledger.local_store.master import master_command
from kvledger.local_store.ports import free_ports
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.master_http import read_metrics

START_TIMEOUT_S = 60.0
UNTIL_INPUT_ENDS = 'exec 3<&0; { read -r _ <&3; kill -9 0; } >/dev/null & exec "$@" 3<&- </dev/null'
"""The shell becomes the command, and leaves a watcher. So a store ends with its parent, even after `kill -9`."""


class Cluster:
    """Both at addresses that stay the same. Made by `running_cluster`."""

    def __init__(self, folder: Path, segment_bytes: int) -> None:
        self._folder = folder
        self._rpc_port, self.metrics_port = free_ports(2)
        self.master_address = f"127.0.0.1:{self._rpc_port}"
        self._segment_bytes = segment_bytes
        self._master: subprocess.Popen[bytes] | None = None
        self._owners: list[subprocess.Popen[bytes]] = []

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in (self._master, *self._owners) if process is not None]

    def _start(self, name: str, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        tied = ["sh", "-c", UNTIL_INPUT_ENDS, name, *command]
        return start_session(tied, self._folder / f"{name}.log", "ab", stdin=subprocess.PIPE, **options)

    def start_master(self, *flags: str, wait: bool = True) -> None:
        """Start the master, which knows of no object. Do not `wait` for the answer of a standby: it gives none.

        Raises:
            TimeoutError: it does not answer.
        """
        self._master = self._start("master", [*master_command(self._rpc_port, self.metrics_port), *flags])
        deadline = time.monotonic() + START_TIMEOUT_S
        while wait and not master_answers(self.master_address, 1.0):
            if time.monotonic() > deadline:
                raise TimeoutError(f"no answer from the master at {self.master_address}")
            time.sleep(0.02)

    def start_owner(self, *, shared: bool = False, **settings: Any) -> None:
        """Start an owner of empty memory beside those that run, and wait until it has joined the master.

        Unless it is `shared`, engines reach it over TCP, like an owner on another host.

        Raises:
            RuntimeError: it has ended instead.
        """
        extra = {
            "master_server_address": self.master_address,
            "local_hostname": "127.0.0.1",
            "global_segment_size": self._segment_bytes,
            "shared_memory": shared,
        }
        config = json.dumps({"kv_connector_extra_config": extra | settings})
        command = [sys.executable, "-m", "kvledger", "store", "--kv-transfer-config", config]
        owner = self._start("owner", command, stdout=subprocess.PIPE)
        self._owners.append(owner)
        if owner.stdout is None or not owner.stdout.readline():
            raise RuntimeError(f"the memory owner has ended; see {self._folder / 'owner.log'}")

    def kill_master(self) -> None:
        """End it without warning."""
        if self._master is not None:
            with self._master:
                end_session(self._master)
            self._master = None

    @contextlib.contextmanager
    def frozen(self, *, master: bool) -> Iterator[None]:
        """The master, or else the oldest owner, stands still during the block. Its connections stay open."""
        process = self._master if master else self._owners[0]
        if process is None:
            raise RuntimeError("no master runs; call start_master first")
        os.killpg(process.pid, signal.SIGSTOP)
        try:
            os.waitpid(process.pid, os.WUNTRACED)
            yield
        finally:
            os.killpg(process.pid, signal.SIGCONT)

    def stop_owner(self) -> None:
        """End the oldest in order: it leaves the master at once."""
        self._owners[0].terminate()
        self._owners[0].wait(START_TIMEOUT_S)
        self.kill_owner()

    def close(self) -> None:
        """End all of it."""
        while self._owners:
            self.kill_owner()
        self.kill_master()

    def kill_owner(self) -> None:
        """End the oldest without warning: what it held is lost, and the master finds out some seconds later."""
        with self._owners.pop(0) as owner:
            end_session(owner)


@contextlib.contextmanager
def running_cluster(folder: Path, segment_bytes: int, *master_flags: str, owners: int = 1) -> Iterator[Cluster]:
    """A master and so many owners, ended with the block; their logs are in the folder."""
    with contextlib.closing(Cluster(folder, segment_bytes)) as cluster:
        cluster.start_master(*master_flags)
        for _ in range(owners):
            cluster.start_owner()
        yield cluster


def running_master(folder: Path, *flags: str) -> contextlib.AbstractContextManager[Cluster]:
    """A master without memory."""
    return running_cluster(folder, 0, *flags, owners=0)


def used_bytes(metrics_port: int) -> int:
    """Bytes that the objects of a store on this host take."""
    return int(read_metrics(f"127.0.0.1:{metrics_port}").get("allocated_bytes", 0))

"""Real Mooncake masters with flags of the test's choice, on 127.0.0.1."""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.children import end_session
from kvledger.local_store.daemon import master_command
from kvledger.local_store.ports import free_ports
from tests.support.processes import environment, wait_until
from tests.support.programs import program


@contextlib.contextmanager
def running(command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out, env=environment(), start_new_session=True)
    try:
        yield process
    finally:
        process.kill()
        end_session(process)


@dataclass
class Master:
    """`live_engine` accepts this in place of a local store."""

    master_address: str
    metrics_port: int
    process: subprocess.Popen[bytes]


@contextlib.contextmanager
def running_master(folder: Path, *flags: str) -> Iterator[Master]:
    """Does not wait for an answer, because a standby gives none."""
    port, metrics_port = free_ports(2)
    with running([*master_command(port, metrics_port), *flags], folder / f"master-{port}.log") as process:
        yield Master(f"127.0.0.1:{port}", metrics_port, process)


@contextlib.contextmanager
def running_etcd(folder: Path) -> Iterator[str]:
    """Yields the host:port of an etcd with one member."""
    clients, peers = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    command = [program("etcd"), f"--data-dir={folder}/etcd", f"--initial-cluster=default={peers}"]
    command += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
    command += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
    with running(command, log := folder / "etcd.log"):
        wait_until(lambda: "ready to serve client requests" in log.read_text(), pause_s=0.1)
        yield clients.removeprefix("http://")

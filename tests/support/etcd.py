"""A real etcd for masters that elect a leader, on 127.0.0.1."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from kvledger.local_store.ports import free_ports
from tests.support.processes import running, wait_until
from tests.support.programs import program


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

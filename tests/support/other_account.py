"""A process of a second Unix account, which has kvledger's code and knows the ports of a test's local store.

The process starts as root and imports what it needs first, because that account may be unable to read this Python's files.
"""

import contextlib
import ctypes
import importlib
import itertools
import multiprocessing
import os
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from kvledger.errors import StoreError
from kvledger.local_store import daemon_socket, memory_files
from kvledger.mooncake.host.installed import installed_version
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from tests.support.limits import HANG_S
from tests.support.storage import client_at
from tests.support.stores import put_bytes

NOBODY = 65534
MOST_OBJECT_BYTES, OWN_BYTES = 1 << 16, 64 << 20
_clients: dict[str, MooncakeClient] = {}


@contextlib.contextmanager
def other_account() -> Iterator[Callable[..., Any]]:
    """Yields a function that calls a function of this module, with arguments, as the user `nobody`. Needs root."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _give_up_root) as pool:
        pid = pool.submit(os.getpid).result(HANG_S)
        try:
            yield lambda function, *arguments: pool.submit(function, *arguments).result(HANG_S)
        finally:
            os.kill(pid, 9)  # Mooncake would wait for masters that have ended


def _give_up_root() -> None:
    for name in ("mooncake.store", "encodings.idna"):
        importlib.import_module(name)
    installed_version()  # it imports more, and this Python may lie where only root can read
    os.chdir("/")
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)


def _client(master: str) -> MooncakeClient:
    if master not in _clients:
        settings = client_at(master)
        _clients[master] = MooncakeClient.connect(settings, segment_bytes=0, buffer_bytes=0, name="other", mounts=True)
    return _clients[master]


def read_objects(master: str, metrics_port: int) -> dict[str, bytes]:
    """All of kvledger's objects in the store."""
    row, objects = ctypes.create_string_buffer(MOST_OBJECT_BYTES), {}
    for key in list_keys(metrics_port):
        if key.startswith("kvl"):
            (size,) = _client(master).get([key], [[ctypes.addressof(row)]], [[len(row)]])
            assert size > 0, key
            objects[key] = row.raw[:size]
    return objects


def write_objects(master: str, objects: dict[str, bytes]) -> None:
    """Stores these objects in the place of all others."""
    _client(master).remove_by_prefix("kvl", force=True)
    for key, data in objects.items():
        assert put_bytes(_client(master), [key], data) == [0], key


def join_with_memory(master: str, owners: list[str]) -> int:
    """Gives the store memory, and fills that of the other `owners`, so that new objects come here. Returns its descriptor."""
    client, descriptor = _client(master), memory_files.create("other", OWN_BYTES)
    client.mount(descriptor, OWN_BYTES)
    filler, size = ctypes.create_string_buffer(1 << 20), 1 << 20
    for key in map(str, itertools.count()):
        assert client.put_near(owners, [key], [[ctypes.addressof(filler)]], [[size]], keep=False) == [0]
        if client.locate([key])[0].endpoint not in owners and not (size := size // 2):
            break
    return descriptor


def found_in_memory(descriptor: int, needles: list[bytes]) -> list[bytes]:
    memory = os.pread(descriptor, OWN_BYTES, 0)
    return [needle for needle in needles if needle in memory]


def read_files(paths: list[Path]) -> bytes:
    """What this account can read of these files, although it may be unable to list them."""
    found = b""
    for path in paths:
        with contextlib.suppress(PermissionError):
            found += path.read_bytes()
    return found


def ask_daemon(name: str) -> list[bytes]:
    """The secrets that the daemon tells this account, which asks as an engine does."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(ConnectionError, StoreError):
        connection.settimeout(HANG_S)
        connection.connect(name)
        return daemon_socket.ask_for_secret(connection, ())
    return []

"""The daemon's side of shared memory: it shows a rank the store's memory, and puts objects out of the rank's staging memory.

After `daemon_socket.MEMORY_REQUEST`:
1. The daemon sends the spans of each memory file as a line of JSON, with a read-only descriptor for each file.
2. The rank sends one byte, with a read-only descriptor of its staging memory if it has any.
3. The rank sends a `Put` as a line of JSON, and gets a line with one code for each key. This step repeats.
The daemon ends the connection whenever the store's memory changes, but never while it reads the rank's memory.
"""

import contextlib
import itertools
import json
import logging
import os
import socket
import threading
from collections.abc import Sequence
from functools import partial

import msgspec

from kvledger.local_store import memory_files
from kvledger.local_store.owners import Owner
from kvledger.mooncake.codes import Code
from kvledger.runtime import syscalls
from kvledger.runtime.clock import wait_running
from kvledger.runtime.times import PUTS_END_TIMEOUT_S

logger = logging.getLogger(__name__)

LONGEST_PUT = 64 << 20
MOST_FILES = 253
"""Linux passes no more descriptors in one message. The memory of further owners is read over TCP."""


class Put(msgspec.Struct):
    """A rank's request to put the objects at `offsets` of its staging memory. `owners` are its preferred memory owners."""

    keys: list[str]
    offsets: list[int]
    sizes: list[int]
    keep: bool
    owners: tuple[str, ...] = ()


class MemoryServer:
    """Serves shared memory to the ranks of this host, with one thread for each rank.

    Only one thread at a time may call the methods.
    """

    def __init__(self) -> None:
        self._guests: dict[threading.Thread, socket.socket] = {}
        self._turn = itertools.count()

    def serve(self, connection: socket.socket, owners: Sequence[Owner]) -> None:
        """Serve a rank on this connection. The caller must have checked that the peer is the daemon's own user."""
        self._guests = {thread: guest for thread, guest in self._guests.items() if thread.is_alive()}
        thread = threading.Thread(target=self._talk, args=(connection, owners), name="memory", daemon=True)
        thread.start()
        self._guests[thread] = connection

    def end_connections(self) -> None:
        """Make each rank drop its mappings and connect again. Waits for the running puts, up to `PUTS_END_TIMEOUT_S` each."""
        for connection in self._guests.values():
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RD)
        for thread in self._guests:
            wait_running(partial(_has_ended, thread), PUTS_END_TIMEOUT_S)

    def _talk(self, connection: socket.socket, owners: Sequence[Owner]) -> None:
        try:
            with connection:
                connection.setblocking(True)
                _send_files(connection, [file for owner in owners for file in owner.files][:MOST_FILES])
                staging = _receive_staging(connection)
                with connection.makefile("rb") as lines:
                    while line := lines.readline(LONGEST_PUT):
                        codes = self._put(owners, staging, msgspec.json.decode(line, type=Put))
                        connection.sendall(msgspec.json.encode(codes) + b"\n")
        except ConnectionError as error:
            logger.info("a rank's connection for shared memory has ended: %r", error)
        except Exception as error:  # noqa: BLE001 - the end of the connection is the refusal, and the rank then uses TCP
            logger.warning("refused a rank's request for shared memory: %.300r", error)

    def _put(self, owners: Sequence[Owner], staging: memory_files.Mapping | None, put: Put) -> list[int]:
        places = zip(put.offsets, put.sizes, strict=True)
        if not owners or staging is None or not all(itertools.starmap(staging.holds, places)):
            return [int(Code.INVALID_PARAMS)] * len(put.keys)
        # An owner reaches its own memory by a plain copy. The owners take turns, so that they fill evenly.
        preferred = [owner for owner in owners if owner.client.address in put.owners[:1]] or owners
        client = preferred[next(self._turn) % len(preferred)].client
        pointers, sizes = [[staging.address + offset] for offset in put.offsets], [[size] for size in put.sizes]
        return client.put_near(put.owners or [client.address], put.keys, pointers, sizes, keep=put.keep)


def _send_files(connection: socket.socket, files: list[int]) -> None:
    line = json.dumps([memory_files.spans_of(file) for file in files]).encode() + b"\n"
    with contextlib.ExitStack() as opened:
        descriptors = []
        for file in files:
            descriptors.append(memory_files.read_only(file))
            opened.callback(os.close, descriptors[-1])
        connection.sendall(line[socket.send_fds(connection, [line], descriptors) :])


def _receive_staging(connection: socket.socket) -> memory_files.Mapping | None:
    _, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
    try:
        if any(map(syscalls.can_shrink, descriptors)):  # to read beyond the file's end would end the daemon with SIGBUS
            raise ValueError("its staging memory is a file that can shrink; seal the file's size")
        return memory_files.Mapping(descriptors[0]) if descriptors else None
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _has_ended(thread: threading.Thread, timeout_s: float) -> bool:
    thread.join(timeout_s)
    return not thread.is_alive()

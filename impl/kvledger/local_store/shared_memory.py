"""Lets a rank reach the store of its own host through shared memory, which is much faster than TCP.

`memory_server.py` is the daemon's side, and describes the messages.

A read asks the master where an object lies, and copies the object out of a read-only mapping. The master may give that memory
to another object meanwhile. So the caller must verify a checksum of its own copy, and use the store client if that fails.
A put names places in the rank's staging memory, and the daemon copies from there.
"""

import contextlib
import ctypes
import json
import logging
import os
import select
import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from kvledger.errors import KvledgerError, StoreError
from kvledger.local_store import memory_files
from kvledger.local_store.daemon_socket import LONGEST_LINE, MEMORY_REQUEST, Request, read_answer, read_line, to_line
from kvledger.local_store.memory_files import Mapping, Span
from kvledger.local_store.memory_server import LONGEST_PUT, MOST_FILES, Put
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.runtime.clock import await_bytes, wait_running
from kvledger.runtime.times import PUT_TIMEOUT_S

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 5.0
RETRY_S, LONGEST_RETRY_S = 0.2, 30.0


@dataclass(frozen=True, slots=True)
class _View:
    """This process's mappings of the store's memory. They are valid as long as `connection` lasts.

    `spans` are the daemon's address ranges in sorted order, each with its mapping here.
    """

    connection: socket.socket
    spans: list[tuple[Span, Mapping]]
    endpoints: frozenset[str]
    """How the master names the daemon's memory owners."""
    _stretches: list[tuple[int, int, int]] = field(default_factory=list, init=False)
    """The mapped part of each span: its beginning and end in the daemon, and its distance to this process's addresses."""

    def __post_init__(self) -> None:
        for span, mapping in self.spans:
            size = min(span.size, mapping.size - span.offset) if span.offset >= 0 else 0
            self._stretches.append((span.address, span.address + size, mapping.address + span.offset - span.address))

    def find(self, address: int, size: int) -> int:
        """Where this process sees these bytes of the daemon; 0 if it does not."""
        for begin, end, shift in self._stretches:
            if begin <= address <= address + size <= end:
                return address + shift
        return 0


@dataclass(frozen=True, slots=True)
class Located:
    """The result of `SharedMemory.locate`: each object's address in this process, and its size. `view` keeps them mapped."""

    view: _View
    objects: dict[str, tuple[int, int]]

    def read(self, key: str, pointer: int, most: int, offset: int = 0) -> int:
        """Copy at most so many bytes of the object, from `offset` on. Returns how many bytes were copied."""
        address, whole = self.objects.get(key, (0, 0))
        size = min(most, whole - offset)
        if size <= 0:
            return 0
        ctypes.memmove(pointer, address + offset, size)
        return size

    def size_of(self, key: str) -> int:
        """0 if the object is not here."""
        return self.objects.get(key, (0, 0))[1]

    def read_ranges(self, key: str, whole: int, ranges: Sequence[tuple[int, int, int]]) -> int:
        """The same for several ranges of an object that should have `whole` bytes: a pointer, a size and an offset each."""
        del whole
        return sum(self.read(key, *one) for one in ranges)


class SharedMemory:
    """A rank's connection to the daemon of its host. It finds objects in the store's memory, and has the daemon put new ones.

    If shared memory cannot serve a call, the method returns None, and the caller uses the store client. A thread
    reconnects after the daemon restarts. `connect` gives a connection to the daemon, or None if none runs. This class
    is thread-safe.
    """

    def __init__(self, client: StoreClient, connect: Callable[[], socket.socket | None], name: str) -> None:
        self._client = client
        self._connect = connect
        self._name = name
        self._view: _View | None = None
        self._staging: Mapping | None = None
        self._staging_file: int | None = None
        self._putting = threading.Lock()
        self._tried = threading.Event()
        self._closed = threading.Event()
        self._said: set[str] = set()

    def allocate(self, size: int) -> "ctypes.Array[ctypes.c_uint8] | None":
        """The staging memory for `put`. Call it once, before `start`. None if this host cannot share memory."""
        try:
            self._staging_file = memory_files.create("staging", size)
            self._staging = Mapping(self._staging_file, writable=True)
        except OSError as error:
            self.say_once(f"puts use TCP, because staging memory cannot be shared ({error})")
            return None
        return self._staging.buffer()

    def start(self) -> None:
        """Follow the daemon from now on, also through its restarts. Waits for the first attempt."""
        threading.Thread(target=self._follow, name="kvledger-shared-memory", daemon=True).start()
        wait_running(self._tried.wait, ANSWER_TIMEOUT_S)

    def close(self) -> None:
        self._closed.set()
        if (view := self._view) is not None:
            _hang_up(view.connection)

    def say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            logger.info("kvledger %s: %s", self._name, text)

    # -- transfers -----------------------------------------------------------

    def locate(self, keys: list[str]) -> Located | None:
        """Ask the master where these objects lie. None if this process sees none of them."""
        if (view := self._view) is None:
            return None
        different, objects = list(dict.fromkeys(keys)), {}
        for key, (there, size, endpoint) in zip(different, self._client.locate(different), strict=True):
            if endpoint in view.endpoints and (address := view.find(there, size)):
                objects[key] = address, size
            elif size:
                self.say_once("some objects lie outside this host's shared memory, and are read over TCP")
        return Located(view, objects) if objects else None

    def owners(self) -> frozenset[str]:
        """The memory owners whose memory this process sees now."""
        return view.endpoints if (view := self._view) is not None else frozenset()

    def put(
        self, keys: list[str], pointers: Sequence[int], sizes: list[int], *, keep: bool, owners: Sequence[str] = ()
    ) -> list[int] | None:
        """Like `StoreClient.put_near`. None if the caller must put the objects itself, as for an owner on another host."""
        view, staging = self._view, self._staging
        if view is None or staging is None or not view.endpoints.issuperset(owners[:1]):
            return None
        offsets = [pointer - staging.address for pointer in pointers]
        if not all(map(staging.holds, offsets, sizes)):
            return None
        with self._putting:
            try:
                view.connection.sendall(msgspec.json.encode(Put(keys, offsets, sizes, keep, tuple(owners))) + b"\n")
                line = read_line(view.connection, most=LONGEST_PUT)
            except TimeoutError:
                # Under the lock: the next put would get this put's late answer, or lose its own answer while the daemon reads.
                _hang_up(view.connection)
                return [int(Code.TRANSFER_FAIL)] * len(keys)
            except OSError:
                return None
        return msgspec.json.decode(line, type=list[int])

    # -- the connection ------------------------------------------------------

    def _follow(self) -> None:
        """Stay connected to the daemon until `close`.

        A mapping keeps the memory of an ended store alive, so this thread drops the mappings as soon as the connection
        ends.
        """
        pause_s = RETRY_S
        while not self._closed.is_set():
            try:
                if (connection := self._connect()) is not None:
                    self._use(connection)
                else:
                    self.say_once("transfers use TCP until a store on this host shares its memory")
                pause_s = RETRY_S
            except (OSError, ValueError, KvledgerError) as error:
                self.say_once(f"transfers use TCP for now, because this host's store shares no memory ({error})")
                pause_s = min(2 * pause_s, LONGEST_RETRY_S)  # each attempt costs the store a line in its log
            self._tried.set()
            self._closed.wait(pause_s)
        if self._staging_file is not None:
            os.close(self._staging_file)

    def _use(self, connection: socket.socket) -> None:
        try:
            self._view = self._greet(connection)
            self.say_once("transfers to and from this host's store use shared memory")
            self._tried.set()
            ended = select.poll()
            ended.register(connection, select.POLLRDHUP)
            while not self._closed.is_set() and not ended.poll(1000):
                pass
        finally:
            self._view = None
            with self._putting:
                connection.close()

    def _greet(self, connection: socket.socket) -> _View:
        connection.settimeout(ANSWER_TIMEOUT_S)
        connection.sendall(to_line(Request(ask="show")))
        info = read_answer(read_line(connection))
        if not info.shares_memory:
            raise StoreError(
                "shared memory", None, "it runs with shared_memory: false, or with another protocol than tcp"
            )
        connection.sendall(MEMORY_REQUEST)
        await_bytes(connection)
        with contextlib.ExitStack() as opened:
            begin, descriptors, _, _ = socket.recv_fds(connection, LONGEST_LINE, MOST_FILES, socket.MSG_CMSG_CLOEXEC)
            for descriptor in descriptors:
                opened.callback(os.close, descriptor)
            files = zip(json.loads(read_line(connection, begin)), map(Mapping, descriptors), strict=True)
            spans = [(Span(*span), mapping) for its_spans, mapping in files for span in its_spans]
            staging = [] if self._staging_file is None else [memory_files.read_only(self._staging_file)]
            for descriptor in staging:
                opened.callback(os.close, descriptor)
            socket.send_fds(connection, [b"\n"], staging)
        connection.settimeout(PUT_TIMEOUT_S)
        return _View(connection, sorted(spans, key=lambda entry: entry[0]), frozenset(info.endpoints))


def _hang_up(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)

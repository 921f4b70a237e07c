"""Serves the store's socket (`daemon_socket.py`): answers guests, counts attachments, and says when the store ends.

Only "stop" ends the store. Whatever else goes wrong in a request fails that request, with a refusal and a line in the log.
"""

import contextlib
import errno
import functools
import logging
import os
import selectors
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import FrameType

from kvledger.errors import ConfigError, StoreError
from kvledger.local_store.daemon_socket import (
    LONGEST_LINE,
    MEMORY_REQUEST,
    DaemonInfo,
    Request,
    SecretAnswer,
    is_same_user,
    peer,
    read_request,
    refusal,
    short,
    to_line,
)
from kvledger.local_store.store import Store
from kvledger.runtime import syscalls
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.times import DAEMON_TICK_S
from kvledger.secret import SECRET_BYTES

logger = logging.getLogger(__name__)

STARTER_TIMEOUT_S = 5.0  # whoever has started the daemon asks it at once
FIRST_ENGINE_S = 30.0  # how long a fresh daemon waits for its first engine, whatever the linger time
ENDS = (signal.SIGTERM, signal.SIGINT)
_ACCEPT_PAUSE_S = 0.1


class _Guest:
    """A connection of this user's."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.pid = peer(connection)[0]
        self.process: int | None = None
        self.received = b""
        self.linger_s: float | None = None
        """How long the store stays after this attachment; None: this is no attachment."""


class SocketServer:
    """Serves guests until there is a reason to end."""

    def __init__(self, *, listener: socket.socket | None, store: Store, log: str = "") -> None:
        self._listener = listener
        self._store = store
        self._log = log
        self._selector = selectors.DefaultSelector()
        self._guests: set[_Guest] = set()
        self._stays_until = real_time() + FIRST_ENGINE_S
        self._fresh = True
        self._was_used = False
        self._told_to_end = ""
        self._faults = Faults("local store")

    def run(self, tick: Callable[[], None]) -> str:
        """Serve, and call `tick` about once a second. Answers the reason to end."""
        wake_read, self._wake = socket.socketpair()  # stays open: signals come until the very end
        for end in (wake_read, self._wake):
            end.setblocking(False)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        for number in (*ENDS, signal.SIGCHLD):
            signal.signal(number, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDS)
        self._selector.register(wake_read, selectors.EVENT_READ, functools.partial(wake_read.recv, 4096))
        if (listener := self._listener) is not None:
            listener.setblocking(False)
            self._selector.register(listener, selectors.EVENT_READ, functools.partial(self._accept_all, listener))
        while not (reason := self._reason_to_end()):
            for key, _ in self._selector.select(min(self._stays_s() or DAEMON_TICK_S, DAEMON_TICK_S)):
                self._contained(key.data)
            self._contained(self._store.watch_disk)
            self._contained(tick)
        return reason

    def _contained(self, work: Callable[[], object]) -> None:
        with self._faults.contained("the main loop"):
            work()

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number != signal.SIGCHLD:
            self._told_to_end = signal.Signals(number).name

    def _attached(self) -> list[_Guest]:
        return [guest for guest in self._guests if guest.linger_s is not None]

    def _stays_s(self) -> float:
        """How long the store stays if every attachment ends now."""
        now = real_time()
        return max(0.0, self._stays_until - now, *(guest.linger_s or 0.0 for guest in self._guests))

    def _reason_to_end(self) -> str:
        if self._told_to_end:
            return self._told_to_end
        if self._store.master is None:
            return ""
        status = self._store.master.poll()
        if status is not None:
            return f"mooncake_master ended by itself (status {status})"
        return "" if self._attached() or self._stays_s() else "no engine has used the store for its linger time"

    def _accept_all(self, listener: socket.socket) -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                self._faults.raised("accept", error)
                time.sleep(_ACCEPT_PAUSE_S)  # it still waits there
                return
            if not is_same_user(connection):
                self._faults.record("foreign", "a process of another user asked for this store; it gets no answer")
                connection.close()
                continue
            connection.setblocking(False)
            guest = _Guest(connection)
            self._selector.register(connection, selectors.EVENT_READ, functools.partial(self._hear, guest))
            self._guests.add(guest)

    def _hear(self, guest: _Guest) -> None:
        if guest not in self._guests:  # its process has just ended
            return
        try:
            part = guest.connection.recv(4096)
        except OSError as error:
            logger.debug("process %d is gone: %s", guest.pid, error)
            part = b""
        guest.received += part
        if is_too_long := len(guest.received) > LONGEST_LINE:
            logger.warning("refused process %d: its request is longer than %d bytes", guest.pid, LONGEST_LINE)
        if not part or is_too_long:
            self._part_from(guest)
            return
        while b"\n" in guest.received:
            line, guest.received = guest.received.split(b"\n", 1)
            if line + b"\n" == MEMORY_REQUEST:
                self._share_memory(guest)
                return
            try:
                guest.connection.sendall(self._answer(guest, line))
            except OSError as error:
                logger.debug("process %d has not waited for the answer; what it asked for holds: %s", guest.pid, error)
                self._part_from(guest)
                return

    def _share_memory(self, guest: _Guest) -> None:
        """The end of the connection is the refusal. The rank then uses TCP, and asks again later."""
        try:
            if self._store.is_resizing():
                logger.warning("refused shared memory to process %d, because a resize still runs", guest.pid)
                return
            with contextlib.ExitStack() as undo:
                self._store.memory.serve(undo.enter_context(guest.connection.dup()), self._store.owners.members)
                undo.pop_all()
        except Exception:
            logger.exception("refused shared memory to process %d", guest.pid)
        finally:
            self._part_from(guest)

    def _answer(self, guest: _Guest, line: bytes) -> bytes:
        try:
            request = read_request(line)
            if request.ask == "secret":
                return to_line(self._secret(request))
            self._obey(guest, request)
            return b"" if self._told_to_end else to_line(self._info())  # the end of the connection tells of the end
        except (ConfigError, StoreError) as error:
            logger.warning("refused process %d: %s", guest.pid, error)
            return refusal(error)
        except Exception as error:
            logger.exception("the request of process %d has failed", guest.pid)
            remedy = f"its daemon could not carry out the request ({error!r:.300}); see its log, and try again"
            return refusal(StoreError("local store", None, remedy))

    def _secret(self, request: Request) -> SecretAnswer:
        secret = self._store.secret
        if secret is None:
            raise StoreError("local store", None, "only the local store has a secret of its own; set store_secret")
        try:
            offered = [bytes.fromhex(one) for one in request.secrets]
        except ValueError:
            offered = [b""]
        if any(len(material) < SECRET_BYTES for material in offered):
            raise StoreError("local store", None, f"an offered secret is unusable; send {SECRET_BYTES} bytes in hex")
        if offered and request.replaces_secret:
            secret.replace(offered)
        return SecretAnswer([material.hex() for material in secret.materials(offered)])

    def _obey(self, guest: _Guest, request: Request) -> None:
        if request.ask == "lease":
            self._attach(guest, request)
        elif request.ask == "stop":
            self._told_to_end = f"process {guest.pid} asked for it"
        elif request.ask == "resize":
            self._store.resize(request.segment_bytes, may_empty=request.may_empty)
            logger.info("the store has %d bytes now", self._store.owners.segment_bytes)

    def _attach(self, guest: _Guest, request: Request) -> None:
        """What may fail comes first, so that a refused attachment does not change how long the store stays."""
        if request.encrypts_disk:
            self._store.note_encrypted(request.disk_dir)
        if request.disk_dir is not None:
            self._store.take_disk_tier(request.disk_dir, request.disk_size, is_shared=request.shares_folder)
        self._store.sweep(request.max_age_s, request.disk_dir)
        if self._fresh:
            self._fresh = False
            self._stays_until = 0.0
        may_linger = self._was_used or not request.only_renews
        guest.linger_s = float(request.linger_s) if may_linger else 0.0
        self._was_used |= guest.linger_s > 0
        self._watch(guest)
        logger.info("process %d has attached; %d now", guest.pid, len(self._attached()))

    def _watch(self, guest: _Guest) -> None:
        """The attachment ends with its process, also if a child that was forked has a copy of the connection."""
        if guest.pid and guest.process is None:  # of another PID namespace: only its connection is seen
            with contextlib.suppress(OSError), contextlib.ExitStack() as undo:  # gone, as the connection will say
                process = syscalls.pidfd_open(guest.pid)
                undo.callback(os.close, process)
                self._selector.register(process, selectors.EVENT_READ, functools.partial(self._part_from, guest))
                undo.pop_all()
                guest.process = process

    def _info(self) -> DaemonInfo:
        users = sorted({guest.pid for guest in self._attached()})
        return replace(self._store.info(self._log), users=users, stays_s=self._stays_s())

    def _part_from(self, guest: _Guest) -> None:
        if guest not in self._guests:  # both its process and its connection have just ended
            return
        self._guests.discard(guest)
        self._selector.unregister(guest.connection)
        guest.connection.close()
        if guest.process is not None:
            self._selector.unregister(guest.process)
            os.close(guest.process)
        if guest.linger_s is not None:
            self._stays_until = max(self._stays_until, real_time() + guest.linger_s)
            logger.info("process %d has detached; %d left", guest.pid, len(self._attached()))


def refuse_all(listener: socket.socket, line: bytes) -> None:
    """Tell everybody who waits that there will be no store. Whoever comes later may try again."""
    listener.settimeout(STARTER_TIMEOUT_S)
    waiting = []
    with contextlib.suppress(BlockingIOError, TimeoutError):
        while True:
            waiting.append(listener.accept()[0])
            listener.setblocking(False)
    listener.close()
    for connection in waiting:
        with contextlib.suppress(OSError):
            if is_same_user(connection):
                connection.sendall(line)


def take_name(name: str) -> socket.socket | None:
    """The socket under its name; None if another store has it, or its folder cannot be written."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if is_file := not name.startswith("\0"):
            Path(name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with short(name) as address, socket.socket(socket.AF_UNIX) as guest:
            guest.setblocking(False)
            is_socket = is_file and Path(address).is_socket()  # any other file refuses a connection, too
            if is_socket and guest.connect_ex(address) == errno.ECONNREFUSED:  # its store has ended
                os.unlink(address)
            listener.bind(address)
    except OSError as error:
        logger.info("no socket: %s", error)
        listener.close()
        return None
    return listener

"""The local store's daemon: runs `mooncake_master` on loopback, owns the memory, serves leases, ends when nobody is left.

What may live here: the daemon process, started by `embedded.py` (`python -m kvledger.local_store.daemon`). Invariants: the socket's
name is its own from before the master starts until the process has ended, so there is never a second daemon; it takes its
master along however it ends; every wait has a bound.
"""

import argparse
import contextlib
import ctypes
import faulthandler
import functools
import logging
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

from kvledger.config import load_settings
from kvledger.errors import ConfigError, StoreError
from kvledger.local_store.lease_socket import (
    LONGEST_LINE,
    MEMORY_REQUEST,
    DaemonInfo,
    Request,
    peer,
    read_request,
    refusal,
    socket_name,
    to_line,
    why_not_private,
)
from kvledger.local_store.memory_server import MemoryServer
from kvledger.local_store.owners import CLOSE_S, Host, Owners, embedded_owners
from kvledger.local_store.ports import free_ports
from kvledger.memory import SMALLEST_SEGMENT, check_segment
from kvledger.mooncake.addresses import master_answers
from kvledger.mooncake.faults import Faults
from kvledger.mooncake.installed import master_binary

logger = logging.getLogger(__name__)

NAME_IS_TAKEN = 3
"""Exit status of a launcher that was not the first."""
MASTER_END_TIMEOUT_S = 5.0
MASTER_START_TIMEOUT_S = 20.0
RESIZE_TIMEOUT_S = 60.0
STARTER_TIMEOUT_S = 5.0  # whoever has started the daemon asks it at once
FIRST_LEASE_S = 30.0  # how long a fresh daemon waits for its first engine, whatever the linger time
EVICTION_FLAGS = ("--eviction_high_watermark_ratio=0.865", "--eviction_ratio=0.003")
"""Objects with a trailer can fill the store at 89 %, below Mooncake's default watermark. Small evictions keep it nearly full."""
_PORT_ATTEMPTS = 5
_POLL_S = 0.02
_LONGEST_WAIT_S = 3600.0  # epoll overflows at 25 days
_ACCEPT_PAUSE_S = 0.1
_WAITING = 128  # guests that have not been accepted yet


# -- the master and its memory ---------------------------------------------


class _Store:
    """A master on loopback, and the memory of this process that it hands out."""

    def __init__(self, segment_bytes: int, wanted_owners: int | None) -> None:
        self.master, rpc_port, self.metrics_port = _start_master()
        self.address = f"127.0.0.1:{rpc_port}"
        self.owners = Owners(load_settings({}, {}).attached_to(self.address), shared=True)
        self.memory = MemoryServer()
        self._wanted_owners = wanted_owners
        try:
            self._mount(segment_bytes)
        except BaseException:
            self.end()
            raise

    def resize(self, segment_bytes: int, *, may_empty: bool) -> None:
        """Growing keeps every object. A smaller store begins empty: Mooncake cannot make a segment smaller.

        Raises:
            ConfigError: this host has no memory for it, or the store would be emptied, and may not be; or the difference is
                smaller than a segment.
            StoreError: Mooncake refuses the memory.
        """
        more = segment_bytes - self.owners.segment_bytes
        if more < 0 and not may_empty:
            raise ConfigError(
                "global_segment_size",
                segment_bytes,
                f"the store has {self.owners.segment_bytes} bytes, and a smaller one begins empty; say that it may",
            )
        check_segment(segment_bytes, has=_resident_bytes())
        if 0 < more < SMALLEST_SEGMENT:
            least = self.owners.segment_bytes + SMALLEST_SEGMENT
            raise ConfigError(
                "global_segment_size", segment_bytes, f"the store grows by a segment; use {least} or more"
            )
        self.memory.end_connections()
        if more < 0:
            self.owners.close()
            more = segment_bytes
        if more:
            self._mount(more)

    def _mount(self, segment_bytes: int) -> None:
        self.owners.add(segment_bytes, embedded_owners(self._wanted_owners, segment_bytes, Host.here()))

    def end(self) -> None:
        """End the master. The memory goes with this process."""
        _end_master(self.master)


def _resident_bytes() -> int:
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def _start_master() -> tuple["subprocess.Popen[bytes]", int, int]:
    """Start a master; answers it, its RPC port and its HTTP port. Tries again if somebody was faster at a port."""
    for _ in range(_PORT_ATTEMPTS):
        rpc_port, metrics_port = free_ports(2)
        master = subprocess.Popen(
            [*master_command(rpc_port, metrics_port), "--minloglevel=1"],  # else three lines for each eviction
            stdin=subprocess.DEVNULL,
            preexec_fn=_die_with_parent,  # noqa: PLW1509  no other Python thread runs at this point
        )
        if _await_master(master, rpc_port):
            return master, rpc_port, metrics_port
        _end_master(master)
    raise StoreError(
        "local store",
        None,
        f"mooncake_master did not start in {_PORT_ATTEMPTS} attempts; it ended with status {master.returncode}",
    )


def master_command(rpc_port: int, metrics_port: int) -> list[str]:
    return [
        str(master_binary()),
        "--rpc_address=127.0.0.1",
        f"--rpc_port={rpc_port}",
        "--metrics_host=127.0.0.1",
        f"--metrics_port={metrics_port}",
        "--enable_metric_reporting=false",  # else a long line in the log every few seconds; /metrics stays
        *EVICTION_FLAGS,
    ]


def _die_with_parent() -> None:
    """In the child: be killed when the daemon dies in whatever way."""
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


def _await_master(master: "subprocess.Popen[bytes]", rpc_port: int) -> bool:
    """Wait until the master answers; false if it ended or the time is up."""
    deadline = time.monotonic() + MASTER_START_TIMEOUT_S
    while master.poll() is None and time.monotonic() < deadline:
        if master_answers(f"127.0.0.1:{rpc_port}", 1.0):
            return master.poll() is None
        time.sleep(_POLL_S)
    return False


def _end_master(master: "subprocess.Popen[bytes]") -> None:
    """Killed: it has nothing to save, and its own way to end takes a second."""
    master.kill()
    master.wait(MASTER_END_TIMEOUT_S)


# -- leases ----------------------------------------------------------------


class _Guest:
    """A connection of this user's."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.pid = peer(connection)[0]
        self.process: int | None = None
        self.received = b""
        self.linger_s: float | None = None
        """How long the store stays after this lease; None: this is no lease."""


class _Daemon:
    """Serves guests until there is a reason to end."""

    def __init__(self, *, listener: socket.socket, store: _Store, log: str) -> None:
        self._listener = listener
        self._store = store
        self._log = log
        self._selector = selectors.DefaultSelector()
        self._guests: set[_Guest] = set()
        self._keep_until = time.monotonic() + FIRST_LEASE_S
        self._fresh = True
        self._told_to_end = ""
        self._faults = Faults("local store")

    def run(self) -> str:
        """Serve; answers the reason to end."""
        wake_read, self._wake = socket.socketpair()  # kept: signals come until the very end
        for end in (wake_read, self._wake, self._listener):
            end.setblocking(False)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD):
            signal.signal(number, self._on_signal)
        self._selector.register(wake_read, selectors.EVENT_READ, functools.partial(wake_read.recv, 4096))
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept_all)
        while not (reason := self._reason_to_end()):
            for key, _ in self._selector.select(None if self._leases() else min(self._stays_s(), _LONGEST_WAIT_S)):
                key.data()
        return reason

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number != signal.SIGCHLD:
            self._told_to_end = signal.Signals(number).name

    def _leases(self) -> list[_Guest]:
        return [guest for guest in self._guests if guest.linger_s is not None]

    def _stays_s(self) -> float:
        """How long the store stays if every lease ends now."""
        now = time.monotonic()
        return max(0.0, self._keep_until - now, *(guest.linger_s or 0.0 for guest in self._guests))

    def _reason_to_end(self) -> str:
        if self._told_to_end:
            return self._told_to_end
        status = self._store.master.poll()
        if status is not None:
            return f"mooncake_master ended by itself (status {status})"
        return "" if self._leases() or self._stays_s() else "no engine has used the store for its linger time"

    def _accept_all(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                self._faults.raised("accept", error)
                time.sleep(_ACCEPT_PAUSE_S)  # it still waits there
                return
            if peer(connection)[1] != os.geteuid():
                self._faults.record("foreign", "a process of another user asked for this store; it gets no answer")
                connection.close()
                continue
            connection.setblocking(False)
            guest = _Guest(connection)
            self._guests.add(guest)
            self._selector.register(connection, selectors.EVENT_READ, functools.partial(self._hear, guest))

    def _hear(self, guest: _Guest) -> None:
        if guest not in self._guests:  # its process has just ended
            return
        try:
            part = guest.connection.recv(4096)
        except OSError as error:
            logger.debug("process %d is gone: %s", guest.pid, error)
            part = b""
        guest.received += part
        if not part or len(guest.received) > LONGEST_LINE:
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
        connection = guest.connection.dup()
        self._part_from(guest)
        self._store.memory.serve(connection, self._store.owners.members)

    def _answer(self, guest: _Guest, line: bytes) -> bytes:
        try:
            self._obey(guest, read_request(line))
        except (ConfigError, StoreError) as error:
            logger.warning("refused: %s", error)
            return refusal(error)
        except (ValueError, TypeError, AttributeError) as error:
            self._faults.raised("request", error)
            return refusal(StoreError("local store", None, f"its daemon does not understand the request ({error})"))
        return b"" if self._told_to_end else to_line(self._info())  # the end of the connection tells of the end

    def _obey(self, guest: _Guest, request: Request) -> None:
        if request.ask == "lease":
            if self._fresh:
                self._fresh, self._keep_until = False, 0.0
            guest.linger_s = float(request.linger_s)
            self._watch(guest)
            logger.info("process %d has taken a lease; %d now", guest.pid, len(self._leases()))
        elif request.ask == "stop":
            self._told_to_end = f"process {guest.pid} asked for it"
        elif request.ask == "resize":
            with _bounded(RESIZE_TIMEOUT_S + CLOSE_S * len(self._store.owners)):
                self._store.resize(request.segment_bytes, may_empty=request.may_empty)
            logger.info("the store has %d bytes now", self._store.owners.segment_bytes)
        elif request.ask != "show":
            raise ValueError(f"unknown: {request.ask!r}")

    def _watch(self, guest: _Guest) -> None:
        """The lease ends with its process, also if a child that was forked has a copy of the connection."""
        if guest.pid and guest.process is None:  # of another PID namespace: only its connection is seen
            with contextlib.suppress(OSError):  # gone already, as the connection will say
                guest.process = os.pidfd_open(guest.pid)
                self._selector.register(guest.process, selectors.EVENT_READ, functools.partial(self._part_from, guest))

    def _info(self) -> DaemonInfo:
        return DaemonInfo(
            pid=os.getpid(),
            master_pid=self._store.master.pid,
            master_address=self._store.address,
            metrics_port=self._store.metrics_port,
            segment_bytes=self._store.owners.segment_bytes,
            owners=len(self._store.owners),
            log=self._log,
            users=sorted({guest.pid for guest in self._leases()}),
            stays_s=self._stays_s(),
            shares_memory=True,
        )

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
            self._keep_until = max(self._keep_until, time.monotonic() + guest.linger_s)
            logger.info("process %d has ended its lease; %d left", guest.pid, len(self._leases()))


# -- the process -----------------------------------------------------------


@contextlib.contextmanager
def _bounded(seconds: float) -> Iterator[None]:
    """Mooncake's calls take no timeout: end this process if they hang, and say in the log where."""
    faulthandler.dump_traceback_later(seconds, exit=True)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


def _serve(listener: socket.socket, log: str, segment_bytes: int, owners: int | None, start_timeout_s: float) -> None:
    """The daemon's life, from its own process on. Does not return."""
    store: _Store | None = None
    status = 1
    try:
        with _bounded(start_timeout_s):
            store = _Store(segment_bytes, owners)
        logger.info("local store is up: %s", store.address)
        logger.info("local store ends: %s", _Daemon(listener=listener, store=store, log=log).run())
        status = 0
    except (ConfigError, StoreError) as error:
        logger.error("local store did not start: %s", error)
        if isinstance(error, StoreError) and log:
            error = StoreError(error.operation, error.code, f"{error.remedy}; what Mooncake says is in {log}")
        _refuse_all(listener, refusal(error))
    except Exception:
        logger.exception("local store failed")
    finally:
        if store is not None:
            store.end()
        logger.info("local store has ended")
        logging.shutdown()
        # Mooncake's own teardown would wait up to 15 s for the master that has just ended, to unmount what ends anyway.
        os._exit(status)


def _refuse_all(listener: socket.socket, line: bytes) -> None:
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
            if peer(connection)[1] == os.geteuid():
                connection.sendall(line)


def _take_name(directory: Path) -> socket.socket | None:
    """The socket under its name; None if another daemon has it."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(socket_name(directory))
    except OSError as error:
        logger.info("another daemon is there (%s)", error)
        return None
    return listener


def _open_log(directory: Path) -> tuple[int, str]:
    """A new daemon.log, and its path. Without a folder for it there is no log: the store matters more."""
    path = directory / "daemon.log"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if wrong := why_not_private(directory):
            raise PermissionError(wrong)
        path.unlink(missing_ok=True)  # a daemon in another network namespace may still write to the old one
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o600), str(path)
    except OSError as error:
        logger.warning("no log in %s: %s", directory, error)
        return os.open(os.devnull, os.O_WRONLY), ""


def main(arguments: list[str] | None = None) -> None:
    """Launch the daemon: take the socket's name, fork the daemon off, so that it is nobody's child, and end."""
    parser = argparse.ArgumentParser(prog="python -m kvledger.local_store.daemon", description=main.__doc__)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--segment-bytes", type=int, required=True)
    parser.add_argument("--owners", type=int)
    parser.add_argument("--start-timeout-s", type=float, required=True)
    options = parser.parse_args(arguments)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    os.umask(0o077)
    listener = _take_name(options.directory)
    if listener is None:
        sys.exit(NAME_IS_TAKEN)
    log, path = _open_log(options.directory)
    for stream in (1, 2):
        os.dup2(log, stream)
    os.close(log)
    listening, told = os.pipe()
    if os.fork():
        os.close(told)
        os.read(listening, 1)
        os._exit(0)
    listener.listen(_WAITING)  # here: guests are told the id of the process that does it
    os.close(told)
    os.close(listening)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # whoever started it may have blocked some, `kvledger store` for one
    _serve(listener, path, options.segment_bytes, options.owners, options.start_timeout_s)


if __name__ == "__main__":
    main()

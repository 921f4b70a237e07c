"""The store of a host: the process that keeps the host's memory, and shares the memory with the host's ranks.

Without a master's address it is the local store. `attachment.py` then starts this module as a daemon, which runs `mooncake_master`
on loopback and ends when nobody is left. With an address, `kvledger store` runs it (`joined`).

Invariants: the socket's name is the daemon's from before the master starts until the process has ended, so there is never a
second daemon; it takes its master along however it ends; every wait has a bound.
"""

import argparse
import contextlib
import ctypes
import errno
import faulthandler
import functools
import json
import logging
import os
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from dataclasses import replace
from pathlib import Path
from types import FrameType

from kvledger.background import call_in_thread
from kvledger.disk.folder import Folder
from kvledger.errors import ConfigError, StoreError
from kvledger.faults import Faults
from kvledger.local_store import restart
from kvledger.local_store.daemon_socket import (
    LONGEST_LINE,
    MEMORY_REQUEST,
    DaemonInfo,
    Request,
    host_socket,
    peer,
    read_request,
    refusal,
    short,
    socket_name,
    to_line,
)
from kvledger.local_store.disk import Disk, buffer_bytes, disk_root
from kvledger.local_store.memory_server import MemoryServer
from kvledger.local_store.migration import migrate
from kvledger.local_store.owners import NO_GPUS, Host, Owners, local_store_owners, standalone_owners
from kvledger.local_store.ports import free_ports
from kvledger.local_store.process import bound_log, drop_inherited_limits, end_first_without_memory, open_log
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.host.installed import master_binary
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment
from kvledger.mooncake.ssd_folder import NOBODY, VARIABLE
from kvledger.settings.config import Settings
from kvledger.times import (
    DAEMON_TICK_S,
    FLUSH_S,
    MASTER_END_TIMEOUT_S,
    MASTER_START_TIMEOUT_S,
    SCAN_TIMEOUT_S,
    resize_timeout_s,
)

logger = logging.getLogger(__name__)

NAME_IS_TAKEN = 3
"""Exit status of a launcher that was not the first."""
LISTENS = b"+"
"""What a new daemon reports to its starter when guests can connect."""
STARTER_TIMEOUT_S = 5.0  # whoever has started the daemon asks it at once
FIRST_ENGINE_S = 30.0  # how long a fresh daemon waits for its first engine, whatever the linger time
EVICTION_FLAGS = ("--eviction_high_watermark_ratio=0.865", "--eviction_ratio=0.003")
"""Objects with a trailer can fill the store at 89 %, below Mooncake's default watermark. Small evictions keep it nearly full."""
SSD_TIER_FLAGS = (
    "--enable_offload=true",
    "--offloading_queue_limit=1000000",  # an object that finds the queue full is never written
    "--promotion_on_hit=true",  # a hit from the disk returns to memory
    "--promotion_admission_threshold=1",
    "--promotion_max_per_heartbeat=256",
)
ENDS = (signal.SIGTERM, signal.SIGINT)
_PORT_ATTEMPTS = 5
_POLL_S = 0.02
_ACCEPT_PAUSE_S = 0.1
_WAITING = 1024  # guests that have not been accepted yet


# -- the master and its memory ---------------------------------------------


class Store:
    """The memory and the SSD tier of this process, at the master that `settings` name, or else at a master of its own.

    `directory` is the local store's folder, where it notes its settings.
    """

    def __init__(self, settings: Settings, directory: Path | None = None) -> None:
        self._settings = settings
        self._directory = directory
        self.master: subprocess.Popen[bytes] | None = None
        self.metrics_port = 0
        root = disk_root(settings, os.environ)
        self.disk = None if root is None else Disk(root)
        if settings.uses_local_store:
            self.master, rpc_port, self.metrics_port = _start_master(*SSD_TIER_FLAGS if root else ())
            settings = settings.attached_to(f"127.0.0.1:{rpc_port}")
        self.address = str(settings.master_server_address)
        # A network card moves the bytes without the processor, and needs memory that Mooncake has registered itself.
        self.shares_memory = settings.shared_memory and settings.protocol == "tcp"
        self.owners = Owners(settings, shared=self.shares_memory)
        self.memory = MemoryServer()
        self.inherited = ""
        self._folders: set[str] = set()

    def open_disk(self) -> None:
        """Call it before `give_memory`. Raises StoreError only if `enable_offload` alone has asked for the disk."""
        if self.disk is None:
            return
        try:
            self.disk.open(self._settings, self._count(self._settings.global_segment_size), os.environ)
        except OSError as error:
            remedy = f"{VARIABLE} = {self.disk.root} must name a folder that exists, can be written and has file locks"
            self._lose_disk(self.disk, str(error), StoreError("setup", None, f"{remedy} ({error})"))
        for folder in self.disk.folders if self.master is not None else ():
            folder.served_by(NOBODY)  # the master is new

    def _lose_disk(self, disk: Disk, cause: str, error: StoreError) -> None:
        if self._settings.tier_dir is None:
            raise error
        disk.give_up(cause)

    def give_memory(self, segment_bytes: int) -> None:
        """Raises as `Owners.add`. With a disk it takes as long as Mooncake reads the disk, and no Python thread runs."""
        disk = self.disk
        if disk is not None and not disk.is_gone:
            if self.owners:
                self.owners.grow(segment_bytes)
                return
            try:
                self.owners.add(segment_bytes, min(len(disk.folders), self._count(segment_bytes)), disk.folders)
            except StoreError as error:
                self.owners.close()
                # If this fails too, the disk is not to blame.
                self.owners.add(segment_bytes, self._count(segment_bytes))
                self._lose_disk(disk, error.remedy, error)
            return
        self.owners.add(segment_bytes, self._count(segment_bytes))

    def _count(self, segment_bytes: int) -> int:
        settings = self._settings
        if not settings.uses_local_store:
            return standalone_owners(settings, Host.here(), os.environ)
        return local_store_owners(settings.store_owners or (1 if self.disk else None), segment_bytes, Host.here())

    def resize(self, segment_bytes: int, *, may_empty: bool) -> None:
        """Growing keeps every object. A smaller store begins with empty memory: Mooncake cannot make a segment smaller.

        Raises:
            ConfigError: this host has no memory for it, or the store would be emptied, and may not be; or the difference is
                smaller than a segment.
            StoreError: Mooncake refuses the memory.
        """
        more = segment_bytes - self.owners.segment_bytes
        if not more:  # each rank of an engine asks, and the first rank may already use the memory
            return
        if more < 0 and not may_empty:
            raise ConfigError(
                "global_segment_size",
                segment_bytes,
                f"the store has {self.owners.segment_bytes} bytes, and a smaller one begins empty; say that it may",
            )
        check_segment(segment_bytes, has=_resident_bytes(), beside_engine=more > 0)
        if 0 < more < SMALLEST_SEGMENT:
            least = self.owners.segment_bytes + SMALLEST_SEGMENT
            raise ConfigError(
                "global_segment_size", segment_bytes, f"the store grows by a segment; use {least} or more"
            )
        self.memory.end_connections()
        if more < 0:
            self._flush()
            self.owners.close()
            more = segment_bytes
        self.give_memory(more)
        self.remember_settings(segment_bytes)

    def remember_settings(self, segment_bytes: int) -> None:
        """Note what the next local store needs if this store crashes."""
        if self._directory is None:
            return
        settings = restart.StoreSettings(
            segment_bytes=segment_bytes,
            owners=self._settings.store_owners,
            disk_dir=self._settings.disk_dir,
            disk_size=self._settings.disk_size,
            ssd_tier_dir=str(self.disk.root) if self.disk else None,
        )
        restart.remember(self._directory, settings)

    def take_folder(self, name: str, size: int | None, *, is_shared: bool) -> None:
        """An engine uses this folder. Engines without a `disk_dir` get the folder only if it `is_shared`."""
        if name not in self._folders:
            self._folders.add(name)
            # Nobody waits for this thread: the disk may hang, and the migration may end at any point.
            threading.Thread(target=migrate, args=(Folder(Path(name), size),), name="migration", daemon=True).start()
        if is_shared and self.disk is None:
            self._settings = replace(self._settings, disk_dir=name, disk_size=size)
            self.remember_settings(self.owners.segment_bytes)

    def master_has_ended(self) -> bool:
        return self.master is not None and self.master.poll() is not None

    def watch_disk(self) -> None:
        """Call it about once a second. The master must not offer objects whose files are gone."""
        if self.disk is not None:
            self.disk.watch(time.monotonic())
            for owner in self.owners.members if self.disk.is_gone else ():
                owner.client.leave_disk()

    def info(self, log: str = "") -> DaemonInfo:
        """The store without its guests."""
        info = DaemonInfo(
            pid=os.getpid(),
            master_pid=self.master.pid if self.master else 0,
            master_address=self.address,
            metrics_port=self.metrics_port,
            segment_bytes=self.owners.segment_bytes,
            owners=len(self.owners),
            log=log,
            users=[],
            stays_s=0.0,
            shares_memory=self.shares_memory,
            endpoints=self.owners.endpoints(),
            inherited=self.inherited,
            folders=sorted(self._folders),
        )
        if (tier := self.disk) is not None:
            size = 0 if tier.is_gone else tier.size
            return replace(info, disk=str(tier.root), disk_bytes=size, ssd_tier=True, disk_problem=tier.problem)
        if self._settings.uses_local_store and self._settings.disk_dir is not None:
            return replace(info, disk=self._settings.disk_dir, disk_bytes=self._settings.disk_size or 0)
        return info

    def _flush(self) -> None:
        if self.disk is not None and self.owners:
            wait([call_in_thread("flush", self.disk.flush)], FLUSH_S)

    def end(self) -> None:
        """End the own master, and the memory then goes with this process; or leave the master of others."""
        self._flush()
        if self.master is not None:
            _end_master(self.master)
        else:
            self.memory.end_connections()
            self.owners.close()


def _resident_bytes() -> int:
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def _start_master(*flags: str) -> tuple["subprocess.Popen[bytes]", int, int]:
    """Start a master; answers it, its RPC port and its HTTP port. Tries again if somebody was faster at a port."""
    for _ in range(_PORT_ATTEMPTS):
        rpc_port, metrics_port = free_ports(2)
        master = subprocess.Popen(
            [*master_command(rpc_port, metrics_port), *flags, "--minloglevel=1"],  # else each eviction is logged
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


# -- attachments -----------------------------------------------------------


class _Guest:
    """A connection of this user's."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.pid = peer(connection)[0]
        self.process: int | None = None
        self.received = b""
        self.linger_s: float | None = None
        """How long the store stays after this attachment; None: this is no attachment."""


class Daemon:
    """Serves guests until there is a reason to end."""

    def __init__(self, *, listener: socket.socket | None, store: Store, log: str = "") -> None:
        self._listener = listener
        self._store = store
        self._log = log
        self._selector = selectors.DefaultSelector()
        self._guests: set[_Guest] = set()
        self._stays_until = time.monotonic() + FIRST_ENGINE_S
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
                key.data()
            self._store.watch_disk()
            tick()
        return reason

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number != signal.SIGCHLD:
            self._told_to_end = signal.Signals(number).name

    def _attached(self) -> list[_Guest]:
        return [guest for guest in self._guests if guest.linger_s is not None]

    def _stays_s(self) -> float:
        """How long the store stays if every attachment ends now."""
        now = time.monotonic()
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
                self._fresh = False
                self._stays_until = 0.0
            may_linger = self._was_used or not request.only_renews
            guest.linger_s = float(request.linger_s) if may_linger else 0.0
            self._was_used |= guest.linger_s > 0
            self._watch(guest)
            if request.disk_dir is not None:
                self._store.take_folder(os.fspath(request.disk_dir), request.disk_size, is_shared=request.shares_folder)
            logger.info("process %d has attached; %d now", guest.pid, len(self._attached()))
        elif request.ask == "stop":
            self._told_to_end = f"process {guest.pid} asked for it"
        elif request.ask == "resize":
            with _bounded(resize_timeout_s(len(self._store.owners), ssd_tier=self._store.disk is not None)):
                self._store.resize(request.segment_bytes, may_empty=request.may_empty)
            logger.info("the store has %d bytes now", self._store.owners.segment_bytes)
        elif request.ask != "show":
            raise ValueError(f"unknown: {request.ask!r}")

    def _watch(self, guest: _Guest) -> None:
        """The attachment ends with its process, also if a child that was forked has a copy of the connection."""
        if guest.pid and guest.process is None:  # of another PID namespace: only its connection is seen
            with contextlib.suppress(OSError):  # gone already, as the connection will say
                guest.process = os.pidfd_open(guest.pid)
                self._selector.register(guest.process, selectors.EVENT_READ, functools.partial(self._part_from, guest))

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
            self._stays_until = max(self._stays_until, time.monotonic() + guest.linger_s)
            logger.info("process %d has detached; %d left", guest.pid, len(self._attached()))


# -- the process -----------------------------------------------------------


@contextlib.contextmanager
def _bounded(seconds: float) -> Iterator[None]:
    """Mooncake's calls take no timeout: end this process if they hang, and say in the log where."""
    faulthandler.dump_traceback_later(seconds, exit=True, file=2)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


@contextlib.contextmanager
def joined(settings: Settings) -> Iterator[tuple[Store, Daemon]]:
    """This process gives its memory to the master of `settings` as long as the block lasts.

    Raises:
        ConfigError, StoreError: it cannot.
    """
    check_segment(
        settings.global_segment_size,
        has=-buffer_bytes(settings, os.environ),
        source=settings.sources.get("global_segment_size"),
    )
    end_first_without_memory()
    if settings.protocol in ("tcp", "rdma"):  # other transports may need a GPU to start
        os.environ.update(NO_GPUS)
    with contextlib.ExitStack() as stack:
        store = Store(settings)
        stack.callback(store.end)
        with _bounded(SCAN_TIMEOUT_S):
            store.open_disk()
            store.give_memory(settings.global_segment_size)
        listener = _take_host_socket(settings)
        if listener is not None:
            stack.enter_context(listener).listen(_WAITING)
        yield store, Daemon(listener=listener, store=store)


def _take_host_socket(settings: Settings) -> socket.socket | None:
    """The socket through which this host's ranks get the memory. The store works without it, so a failure is a warning."""
    try:
        if (listener := _take_name(host_socket(settings))) is not None:
            return listener
        cause = "another store has its socket, or embedded_dir cannot be written"
    except ConfigError as error:
        cause = f"it has no safe folder for its socket ({error})"
    logger.warning("kvledger: engines reach this memory over the network, because %s", cause)
    return None


def _serve(listener: socket.socket, directory: Path, log: str, settings: Settings, start_timeout_s: float) -> None:
    """The daemon's life, from its own process on. Does not return."""
    store: Store | None = None
    status = 1
    try:
        inherited = drop_inherited_limits()
        with _bounded(start_timeout_s):
            store = Store(settings, directory)
        store.inherited = inherited
        store.remember_settings(settings.global_segment_size)
        end_first_without_memory()
        with _bounded(start_timeout_s + SCAN_TIMEOUT_S * bool(store.disk)):
            store.open_disk()
            store.give_memory(settings.global_segment_size)
        logger.info("local store is up: %s, %s", store.address, store.info().describe())
        if settings.disk_dir is not None:
            store.take_folder(settings.disk_dir, settings.disk_size, is_shared=True)
        reason = Daemon(listener=listener, store=store, log=log).run(lambda: bound_log(log))
        logger.info("local store ends: %s", reason)
        if not store.master_has_ended():
            restart.forget(directory)
        status = 0
    except (ConfigError, StoreError) as error:
        logger.error("local store did not start: %s", error)
        restart.forget(directory)  # the settings of a crashed store must not fail every later start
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


def _take_name(name: str) -> socket.socket | None:
    """The socket under its name; None if another store has it, or its folder cannot be written."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if is_file := not name.startswith("\0"):
            Path(name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with short(name) as address, socket.socket(socket.AF_UNIX) as guest:
            guest.setblocking(False)
            if is_file and guest.connect_ex(address) == errno.ECONNREFUSED:  # its store has ended
                os.unlink(address)
            listener.bind(address)
    except OSError as error:
        logger.info("no socket: %s", error)
        listener.close()
        return None
    return listener


def main(arguments: list[str] | None = None) -> None:
    """Launch the daemon: take the socket's name, and fork the daemon off.

    The daemon writes one byte to the descriptor `--report` when it listens. If the daemon ends, the launcher writes its status
    there. The starter ends the launcher once the daemon answers, so that the daemon is nobody's child.
    """
    parser = argparse.ArgumentParser(prog="python -m kvledger.local_store.daemon", description=main.__doc__)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--segment-bytes", type=int, required=True)
    parser.add_argument("--owners", type=int)
    parser.add_argument("--disk", type=json.loads, default={}, help="the settings of the disk, as JSON")
    parser.add_argument("--start-timeout-s", type=float, required=True)
    parser.add_argument("--report", type=int, required=True)
    options = parser.parse_args(arguments)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    os.umask(0o077)
    listener = _take_name(socket_name(options.directory))
    if listener is None:
        sys.exit(NAME_IS_TAKEN)
    log, path = open_log(options.directory)
    for stream in (1, 2):
        os.dup2(log, stream)
    os.close(log)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if the starter ignores this signal, Linux would drop the status
    if daemon_pid := os.fork():
        listener.close()
        _, status = os.waitpid(daemon_pid, 0)
        with contextlib.suppress(OSError):  # the starter has ended
            os.write(options.report, b"%d\n" % os.waitstatus_to_exitcode(status))
        os._exit(0)
    listener.listen(_WAITING)  # here: guests are told the id of the process that does it
    with contextlib.suppress(OSError):
        os.write(options.report, LISTENS)
    os.close(options.report)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # whoever started it may have blocked some, `kvledger store` for one
    settings = Settings(global_segment_size=options.segment_bytes, store_owners=options.owners, **options.disk)
    _serve(listener, options.directory, path, settings, options.start_timeout_s)


if __name__ == "__main__":
    main()

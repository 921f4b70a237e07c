"""The local store: a Mooncake master and its memory on this host, without configuration.

A daemon, one per user, network namespace and folder, runs `mooncake_master` on loopback and owns the memory, so that objects
outlive the engine that stored them. An engine holds an attachment: an open connection to the daemon's socket, which ends with the
process however it ends. Each attachment says how long the store stays after it; then the daemon ends master and itself.

What may live here: the engines' side of that arrangement; `daemon.py` is the other, `daemon_socket.py` what both agree on.
`launch.py` starts a daemon.
Invariants: the daemon that has the socket's name is the only one; every wait has a bound.

Master, daemon and engines serve on loopback only (`mooncake/loopback.py`).

In the folder: `daemon.log` (of the last start; it stays) and the store's settings (`restart.py`), open to this user only.
`own_secret.py` says where the store's secret is.
The folder may also have files of the user (`own_files.py`).
"""

import contextlib
import dataclasses
import logging
import os
import select
import socket
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal

from kvledger.errors import ConfigError, StoreError
from kvledger.local_store import known_disk_tiers, restart
from kvledger.local_store.daemon_socket import (
    DaemonInfo,
    Request,
    ask_for_secret,
    connect,
    default_directory,
    host_socket,
    named_directory,
    peer,
    socket_name,
    talk,
    to_line,
)
from kvledger.local_store.disk import disk_root
from kvledger.local_store.launch import launched_daemon, start_error
from kvledger.local_store.own_secret import OwnSecret
from kvledger.local_store.secret_relay import SecretRelay
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, grown_size, readable
from kvledger.runtime.clock import running_time, wait_running
from kvledger.runtime.times import (
    ANSWER_TIMEOUT_S,
    JOIN_TIMEOUT_S,
    SCAN_TIMEOUT_S,
    STOP_TIMEOUT_S,
    resize_answer_timeout_s,
)
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from kvledger.settings.paths import folder_path
from kvledger.settings.storage import LOOPBACK, Storage

logger = logging.getLogger(__name__)

_RPC_PROTOCOL = "MC_RPC_PROTOCOL"

Role = Literal["engine", "service", "check"]
"""Who attaches: an engine, `kvledger store`, or a check, which changes nothing in a store that runs."""


class LocalStore:
    """An attachment to the running local store. Ends with `release`, or with the process; `renew` gets over the store's end."""

    def __init__(self, info: DaemonInfo, connection: socket.socket, directory: Path) -> None:
        self.info = info
        self.directory = directory
        self._connection = connection
        self._lock = threading.Lock()
        self._wanted_bytes = 0
        self._relay: SecretRelay | None = None

    @property
    def master_address(self) -> str:
        """The master, host:port."""
        return self.info.master_address

    @property
    def metrics_port(self) -> int:
        """Port of the master's HTTP interface, on 127.0.0.1."""
        return self.info.metrics_port

    @property
    def segment_bytes(self) -> int:
        """The store's memory when this process attached, or grew the store."""
        return self.info.segment_bytes

    def storage(self, settings: Settings, *, may_load: bool = True) -> Storage:
        """Where the KV lives for a process with these settings. Without `disk_dir`, it may inherit the store's disk tier."""
        info = self.info
        has_stores_tier = (_own_disk_dir(settings) or info.disk_tier_for(settings)) == info.disk and not info.ssd_tier
        return Storage(
            settings=settings,
            master=info.master_address,
            master_http=f"{LOOPBACK}:{info.metrics_port}",
            hostname=LOOPBACK,  # any other name would open the ports to other hosts
            disk_dir=info.disk if has_stores_tier else settings.disk_dir,
            default_disk_size=(info.disk_bytes or None) if has_stores_tier else None,
            has_ssd_tier=info.ssd_tier or settings.enable_offload,
            loads=may_load and settings.enable_lookup,
        )

    def pass_on(self, materials: Sequence[bytes]) -> None:
        """The store's successors get this secret, as long as the attachment lasts. Call it once."""
        self._relay = SecretRelay(socket_name(self.directory), materials)

    def alive(self) -> bool:
        """Whether the daemon still runs, as far as this attachment knows. Does not wait."""
        return not self.wait_ended(0.0)

    def wait_ended(self, timeout_s: float) -> bool:
        """Wait until the daemon has ended (it has taken its master along by then). False when the time is up."""
        with self._lock:
            if self._connection.fileno() < 0:
                return True
            return _at_end(self._connection, timeout_s)

    def renew(self, settings: Settings) -> None:
        """The daemon has ended: hold an attachment to the next one, which is started if nobody has.

        Raises StoreError or ConfigError as `ensure_local_store`, and if the attachment has been given back.
        """
        following = ensure_local_store(settings)
        following.grow_towards(self._wanted_bytes, settings)
        with self._lock:
            if self._connection.fileno() < 0:
                following.release()
                raise StoreError("local store", None, "nobody needs it any more: the attachment has been given back")
            self._connection.close()
            self.info, self._connection = following.info, following._connection  # noqa: SLF001 - the same class

    def grow_towards(self, wanted_bytes: int, settings: Settings) -> None:
        """For `auto`: this store and its successors get so much memory, as far as the host has it. A failure is a warning."""
        self._wanted_bytes = wanted_bytes
        if wanted_bytes <= self.segment_bytes:
            return
        size = wanted_bytes
        try:
            self.info = show_local_store(settings) or self.info
            present = self.segment_bytes
            size = grown_size(wanted_bytes, present, has=min(present, self.info.resident_bytes))
            if size > present:
                self.info = resize_local_store(settings, max(size, present + SMALLEST_SEGMENT)) or self.info
                logger.info(
                    "kvledger: global_segment_size = 'auto': the local store has %s now", readable(self.segment_bytes)
                )
        except (ConfigError, StoreError) as error:
            with contextlib.suppress(
                ConfigError, StoreError
            ):  # another engine may have grown the store further meanwhile
                self.info = show_local_store(settings) or self.info
            if self.segment_bytes < size:
                logger.warning("kvledger: the local store cannot grow: %s", error)

    def connect_for_memory(self) -> socket.socket | None:
        """A new connection to the daemon, for `SharedMemory`. None if the daemon has ended."""
        return connect(socket_name(self.directory), ANSWER_TIMEOUT_S)

    def release(self) -> None:
        """Give the attachment back. May be repeated."""
        if self._relay is not None:
            self._relay.close()
        with self._lock:
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)  # also ends copies of it in forked children
            self._connection.close()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """End the daemon and its master now, whoever else uses them, and wait for that."""
        try:
            with self._lock:
                if self._connection.fileno() >= 0:
                    _stop(self._connection, timeout_s)
        finally:
            self.release()

    def survive_exec(self) -> None:
        """The program that this process becomes by `os.exec...` holds the attachment from then on, until it ends."""
        os.set_inheritable(self._connection.fileno(), True)


def ensure_local_store(settings: Settings, *, role: Role = "engine", lingers: bool = True) -> LocalStore:
    """An attachment to this user's local store on this host, which is started if it does not run.

    The store learns the disk tier and gets the memory that `settings` ask for, whoever has started it. Unless the attachment
    `lingers`, the store does not stay for its sake once it has ended.
    Raises ConfigError for a setting that cannot be, StoreError if no daemon starts or answers: with what it has said.
    """
    directory = store_directory(settings)
    may_use_disk = role != "check" and (settings.disk_dir is not None or settings.inherit_disk_dir)
    request = Request(
        ask="lease",
        linger_s=settings.embedded_linger_s if lingers else 0.0,
        disk_dir=None if role == "check" else _own_disk_dir(settings),
        disk_size=settings.disk_size,
        shares_folder=role == "service",
        encrypts_disk=may_use_disk and settings.secret_file is not None,
        max_age_s=None if role == "check" else settings.max_age_s,
    )
    deadline = running_time() + _join_timeout_s(directory, settings)
    _drop_rpc_protocol()
    found = _ask(directory, request, deadline)
    while found is None:
        if running_time() > deadline:
            raise StoreError(
                "local store", None, f"one after the other has ended for {JOIN_TIMEOUT_S:g} s; look into {directory}"
            )
        with launched_daemon(directory, settings, request.disk_dir) as report:
            found = _ask(directory, request, deadline)
            if found is None and report is not None:
                raise start_error(directory, report)
    store = LocalStore(*found, directory)
    if role != "check":
        for folder in filter(None, {request.disk_dir, store.info.disk}):
            known_disk_tiers.note(known_disk_tiers.notes_directory(settings), folder)
        _grow(store, settings)
    _say_state(store, settings, role)
    return store


def _own_disk_dir(settings: Settings) -> str | None:
    """The whole path, because the daemon has another working folder. `resolve` would wait for a disk that hangs."""
    return None if settings.disk_dir is None else str(folder_path(settings.disk_dir))


def _grow(store: LocalStore, settings: Settings) -> None:
    """Give the store the `global_segment_size` that somebody has set. Growing keeps every object."""
    wanted = settings.segment_bytes
    is_short = store.segment_bytes + SMALLEST_SEGMENT <= wanted and not settings.has_auto_size
    if is_short and "global_segment_size" in settings.sources:
        try:
            store.info = resize_local_store(settings, wanted) or store.info
        except (ConfigError, StoreError) as error:
            logger.warning("kvledger: the local store cannot grow: %s", error)


def _join_timeout_s(directory: Path, settings: Settings) -> float:
    """A store with Mooncake's SSD tier answers only when it has read its disk."""
    noted = restart.recall(directory)
    has_tier = disk_root(settings, os.environ) is not None or (noted is not None and noted.ssd_tier_dir is not None)
    return JOIN_TIMEOUT_S + (SCAN_TIMEOUT_S if has_tier else 0.0)


def inherit_attachment(settings: Settings) -> LocalStore:
    """An attachment for a program that this process is about to become: it has the attachment until it ends, and need not know.

    Keep what this returns until `os.exec...`: without a reference the attachment ends. It ends with the new program, too, whatever
    children that leaves behind. Only an engine's own attachment makes the store stay longer, so a start that fails leaves no
    new store behind. Raises as `ensure_local_store`.
    """
    store = ensure_local_store(settings, lingers=False)
    store.survive_exec()
    return store


def find_local_store(settings: Settings) -> LocalStore | None:
    """An attachment to this user's local store on this host, if it runs. It does not make the store stay longer.

    Raises ConfigError for a folder that cannot be, StoreError for a daemon that does not answer.
    """
    directory = store_directory(settings)
    found = _ask(directory, Request(ask="lease"), running_time() + ANSWER_TIMEOUT_S)
    if found is None:
        return None
    _drop_rpc_protocol()
    return LocalStore(*found, directory)


def _drop_rpc_protocol() -> None:
    """The local store's master is called over loopback. Told to call it over RDMA, Mooncake crashes on a host without RDMA.

    Mooncake reads the variable in each process, so the daemon and every client must lose it.
    """
    if os.environ.get(_RPC_PROTOCOL) == "rdma":
        del os.environ[_RPC_PROTOCOL]
        logger.warning(
            "kvledger: %s=rdma is ignored, because calls to the local store use TCP; unset it", _RPC_PROTOCOL
        )


def renew_linger(settings: Settings) -> None:
    """If the local store runs, it stays for the linger time from now on. Returns at once, and starts nothing.

    An engine says so first of all: it attaches only when its model is loaded. Raises ConfigError for a folder that
    cannot be, and nothing else.
    """
    if not settings.uses_local_store:
        return
    directory = store_directory(settings)
    with contextlib.suppress(StoreError, OSError):
        connection = connect(socket_name(directory), 0.1)
        if connection is not None:
            with connection:
                connection.sendall(to_line(Request(ask="lease", linger_s=settings.embedded_linger_s, only_renews=True)))


def show_local_store(settings: Settings) -> DaemonInfo | None:
    """How the store of this host is; None if none runs. Raises as `find_local_store`."""
    return _answer_of(settings, Request(ask="show"), ANSWER_TIMEOUT_S)


def own_secret(settings: Settings, replacement: Sequence[bytes] = ()) -> list[bytes]:
    """The materials of the local store's own secret, which is made if there is none. A `replacement` takes its place first.

    If no store runs, or one of 0.9.0, the secret's file alone decides. Raises as `find_local_store`.
    """
    directory = store_directory(settings)
    ssd_root = disk_root(settings, os.environ)
    if found := _ask(directory, Request(ask="show"), running_time() + ANSWER_TIMEOUT_S):
        info, connection = found
        with connection:
            if info.has_secret:
                return ask_for_secret(connection, replacement, replaces=bool(replacement))
        ssd_root = Path(info.disk) if info.ssd_tier else None
    kept = OwnSecret(directory, ssd_root)
    if replacement:
        kept.replace(replacement)
    materials = kept.materials()
    if kept.file is None:
        places = " or ".join(map(str, kept.places))
        remedy = "a store that this release starts needs no file: run `kvledger store stop`, and start an engine"
        raise StoreError("local store", None, f"its secret cannot be kept in {places}; {remedy}")
    return materials


def stop_local_store(settings: Settings) -> bool:
    """End this user's local store, even one that is too old to use. False if none runs. Raises as `find_local_store`."""
    directory = store_directory(settings)
    connection = connect(socket_name(directory), ANSWER_TIMEOUT_S)
    if connection is None:
        restart.forget(directory)  # a store that has crashed does not come back either
        return False
    with connection:
        _stop(connection, STOP_TIMEOUT_S)
    return True


def resize_local_store(settings: Settings, segment_bytes: int, *, may_empty: bool = False) -> DaemonInfo | None:
    """Give the local store more memory, or less: then it begins empty, which `may_empty` has to allow. None if none runs.

    Raises ConfigError for a size that this host cannot hold, and as `find_local_store`.
    """
    if (found := show_local_store(settings)) is None:
        return None
    request = Request(ask="resize", segment_bytes=segment_bytes, may_empty=may_empty)
    return _answer_of(settings, request, resize_answer_timeout_s(found.owners, ssd_tier=found.ssd_tier))


def _answer_of(settings: Settings, request: Request, timeout_s: float) -> DaemonInfo | None:
    directory = store_directory(settings)
    deadline = running_time() + timeout_s
    if settings.uses_local_store:
        found = _ask(directory, request, deadline)
    else:
        connection = connect_to_host(settings)
        found = None if connection is None else talk(connection, request, deadline)
    if found is None:
        return None
    info, connection = found
    connection.close()
    return info


@contextlib.contextmanager
def running_local_store(
    directory: str | os.PathLike[str], segment_bytes: int, *, linger_s: float = 0.0
) -> Iterator[LocalStore]:
    """A local store of its own folder for the time of the `with` block, then ended."""
    settings = load_settings(
        {"embedded_dir": os.fspath(directory), "global_segment_size": segment_bytes, "embedded_linger_s": linger_s}, {}
    )
    store = ensure_local_store(settings)
    try:
        yield store
    finally:
        store.stop()


def store_directory(settings: Settings) -> Path:
    """The folder of the local store: its path tells stores apart, and the log is in it, if it can be written.

    Raises:
        ConfigError: `embedded_dir` is no folder, or not this user's alone.
    """
    return named_directory(settings) or default_directory()


def connect_to_host(settings: Settings) -> socket.socket | None:
    """A new connection to `kvledger store` with the same master, for `SharedMemory`. None if none runs on this host."""
    return connect(host_socket(settings), ANSWER_TIMEOUT_S)


def _ask(directory: Path, request: Request, deadline: float) -> tuple[DaemonInfo, socket.socket] | None:
    """The daemon's answer, and the connection; None if none runs, or it ended meanwhile. Raises what it refuses with."""
    connection = connect(socket_name(directory), max(0.1, deadline - running_time()))
    return None if connection is None else talk(connection, request, deadline)


def _stop(connection: socket.socket, timeout_s: float) -> None:
    with contextlib.suppress(OSError):  # the daemon has ended already
        connection.sendall(to_line(Request(ask="stop")))
    if not _at_end(connection, timeout_s):
        pid, _ = peer(connection)
        raise StoreError("local store", None, f"its daemon (pid {pid}) did not end in {timeout_s:g} s; kill it")


def _at_end(connection: socket.socket, timeout_s: float) -> bool:
    """Whether the peer has closed the connection, or does so within the time."""
    events = select.poll()
    events.register(connection, select.POLLRDHUP)
    return wait_running(lambda left_s: events.poll(1000 * left_s), timeout_s)


def differences(info: DaemonInfo, settings: Settings, role: Role = "engine") -> Iterator[str]:
    """What a running local store does not have of what `settings` ask for, each with its remedy."""
    wanted = settings.segment_bytes
    root = disk_root(settings, os.environ)
    anew = "`kvledger store stop` ends that store, and the next store uses the settings of whoever starts it"
    is_larger = info.segment_bytes > wanted and "global_segment_size" in settings.sources
    if (info.segment_bytes < wanted or is_larger) and not settings.has_auto_size:
        yield (
            f"the local store runs with {info.segment_bytes} bytes, {'less' if info.segment_bytes < wanted else 'more'} than "
            f"the {wanted} asked for (global_segment_size); to change that: kvledger store resize {wanted}"
        )
    if info.owners < (settings.store_owners or 1):
        yield f"store_owners = {settings.store_owners} has no effect: the local store already runs with fewer; {anew}"
    if root is not None and not (info.ssd_tier and str(root) == info.disk):
        yield f"Mooncake's SSD tier in {root} is not used: the local store already runs with {info.disk or 'no disk'}; {anew}"
    elif root is not None and info.disk_bytes and settings.disk_size not in (None, info.disk_bytes):
        yield f"disk_size has no effect: the local store already runs with {readable(info.disk_bytes)}; {anew}"
    if role == "service" and settings.disk_dir is not None and info.disk != _own_disk_dir(settings):
        has = info.disk or "no disk"
        yield f"engines do not get disk_dir = {settings.disk_dir}: the local store already runs with {has}; {anew}"
    if settings.ssd_tier_dir is not None:
        yield f"ssd_tier_dir = {settings.ssd_tier_dir} has no effect without a master; for the local store, set disk_dir"
    if info.disk_problem:
        yield f"the disk at {info.disk} costs hits: {info.disk_problem}"
    if info.inherited:
        yield f"the local store has the {info.inherited} of its first engine; to avoid that, run `kvledger store` first"


def _say_state(store: LocalStore, settings: Settings, role: Role) -> None:
    for line in differences(store.info, settings, role):
        logger.warning("kvledger: %s", line)
    info = store.info
    if role == "engine" and not info.ssd_tier:
        # An engine's log must not name a disk tier that only other engines use.
        disk = _own_disk_dir(settings) or info.disk_tier_for(settings) or ""
        info = dataclasses.replace(info, disk=disk, disk_bytes=settings.disk_size or 0, folders=())
        if not disk and store.info.is_disk_encrypted and settings.inherit_disk_dir:
            logger.warning(
                "kvledger: this engine has no secret_file, so it does not inherit the disk tier in %s, which another engine "
                "encrypts; set secret_file, name a directory in disk_dir, or set inherit_disk_dir to false",
                store.info.disk,
            )
        elif not disk and store.info.folders and settings.inherit_disk_dir:
            logger.info("kvledger: other engines have a disk tier, but this engine has none; to use it, set disk_dir")
    logger.info(
        "kvledger: local store at %s, %s, daemon pid %d, log %s",
        store.master_address,
        info.describe(),
        store.info.pid,
        store.info.log or f"none ({store.directory} cannot be written)",
    )

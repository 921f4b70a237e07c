"""What the local store's daemon and its guests agree on: the socket's name, who may speak there, and the messages.

The socket is an abstract one. Its name lives in a network namespace, as the master's address on 127.0.0.1 does: whoever
finds the socket reaches the master, whatever folders the two processes see. The name is free when its daemon has ended,
however that ends. Such a socket has no file permissions, so both sides ask the kernel for the other's user.

A store that has joined somebody else's master has a name of its own (`host_socket`). With `embedded_dir` that socket is a
file, so that containers with separate networks can share it through a volume.

A guest sends a `Request` as a line of JSON, and gets one line: `DaemonInfo`, `SecretAnswer`, or an error. Both sides ignore
fields that they do not know, because another release may say more.
"""

import contextlib
import dataclasses
import errno
import hashlib
import json
import logging
import os
import socket
import stat
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec

from kvledger.errors import ConfigError, StoreError
from kvledger.mooncake.host.memory import readable
from kvledger.runtime.clock import await_bytes, running_time
from kvledger.runtime.times import ANSWER_TIMEOUT_S
from kvledger.settings.config import SPECS, Settings
from kvledger.settings.config_values import UnusableError

logger = logging.getLogger(__name__)

NAME_IS_TAKEN = 3
"""Exit status of a launcher that was not the first."""
LISTENS = b"+"
"""What a new daemon reports to its starter when guests can connect."""
LONGEST_LINE = 65536
LONGEST_PATH = 4095
MEMORY_REQUEST = b'{"ask": "memory"}\n'
"""After this line the connection goes on as `memory_server.py` says."""
CONVERTED = "/proc/kvledger-converted-with-"
"""A daemon of 0.9.0 can remember nothing but the names of disk tiers. So this name, with a secret's fingerprint behind it, says
that the store's plain objects have been converted. No directory can have it."""
_DEFAULT_DIRECTORY = "/tmp/kvledger-{}"
"""Not by XDG_RUNTIME_DIR, TMPDIR or HOME: a service, a login and a batch job of one user have others."""


class OutdatedStoreError(StoreError):
    """The store's memory may have the KV of several tenants under the same keys, so nobody may use it."""


def socket_name(directory: Path) -> str:
    """The name of this user's store of that folder."""
    digest = hashlib.sha256(os.fsencode(directory)).hexdigest()[:16]
    return f"\0kvledger-{os.geteuid()}-{digest}"


def default_directory() -> Path:
    """The store's folder if there is no `embedded_dir`."""
    return Path(_DEFAULT_DIRECTORY.format(os.geteuid()))


def named_directory(settings: Settings) -> Path | None:
    """`embedded_dir`. Raises ConfigError if it is no folder, or not this user's alone."""
    if settings.embedded_dir is None:
        return None
    directory = Path(settings.embedded_dir).expanduser().resolve()
    if wrong := why_not_private(directory):
        source = settings.sources.get("embedded_dir", "default")
        raise ConfigError(
            "embedded_dir", str(directory), f"{wrong}; name another directory, which may be a new one", source
        )
    return directory


def host_socket(settings: Settings) -> str:
    """The name of this user's store at the master of `settings`. Raises as `named_directory`."""
    store = repr((settings.master, settings.tenant_id))
    name = f"kvledger-{os.geteuid()}-{hashlib.sha256(store.encode()).hexdigest()[:16]}.sock"
    return f"\0{name}" if (directory := named_directory(settings)) is None else str(directory / name)


@contextlib.contextmanager
def short(name: str) -> Iterator[str]:
    """The same socket, by a name that fits into the 108 bytes that Linux allows. Raises OSError."""
    if name.startswith("\0"):
        yield name
        return
    folder = os.open(os.path.dirname(name), os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{os.path.basename(name)}"
    finally:
        os.close(folder)


def peer(connection: socket.socket) -> tuple[int, int]:
    """Process id (0 if it is of another PID namespace) and user id of the other side."""
    pid, uid, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid


def is_same_user(connection: socket.socket) -> bool:
    """An abstract socket has no permissions, so both ends check their peer."""
    return peer(connection)[1] == os.geteuid()


def why_not_private(directory: Path) -> str:
    """What is wrong with a folder that should be this user's alone; nothing if it is, or is not there."""
    if not os.path.exists(directory):
        return ""
    status = directory.stat()
    if not stat.S_ISDIR(status.st_mode):
        return "this is not a directory"
    if status.st_uid != os.geteuid():
        return "this directory belongs to another user"
    return "other users can write to this directory" if status.st_mode & 0o022 else ""


def make_private(directory: Path) -> None:
    """Make the folder if need be. Raises OSError, also if the folder is not this user's alone."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if wrong := why_not_private(directory):
        raise PermissionError(wrong)


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What a guest wants.

    "lease" asks for an attachment. The store then stays as long as this connection, and `linger_s` after it. "resize":
    to `segment_bytes`; a smaller store begins empty, which `may_empty` has to allow. An attachment that `only_renews` has
    no effect on a store that no engine has used yet, so a start that fails leaves no store behind.

    An attachment names its `disk_dir`, so that commands find that disk tier. Only `kvledger store` sets `shares_folder`, which
    passes the disk tier on to engines that have none, in place of the one that the store was started with. After an
    attachment with `max_age_s`, the store sweeps its memory and that disk tier, also when the engine has gone.
    An attachment that `encrypts_disk` has `secret_file`, and uses its `disk_dir`, or else the disk tier that it inherits.

    "secret" asks for the local store's own secret. A store that has told nobody its secret yet takes the offered `secrets`.
    Any store takes them if the request `replaces_secret`.
    """

    ask: Literal["lease", "show", "stop", "resize", "secret"]
    linger_s: float = 0.0
    segment_bytes: int = 0
    may_empty: bool = False
    only_renews: bool = False
    disk_dir: str | None = None
    disk_size: int | None = None
    shares_folder: bool = False
    encrypts_disk: bool = False
    max_age_s: int | None = None
    secrets: Sequence[str] = dataclasses.field(default=(), repr=False)
    """In hex."""
    replaces_secret: bool = False


@dataclass(frozen=True, slots=True)
class SecretAnswer:
    """The local store's own secrets, in hex. They are not in `DaemonInfo`, which commands print."""

    secrets: Sequence[str] = dataclasses.field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonInfo:
    """What a daemon tells its guests: how things are as they ask."""

    pid: int
    master_pid: int
    """0, like `metrics_port`, if the master is somebody else's."""
    master_address: str
    metrics_port: int
    segment_bytes: int
    log: str
    """The log file; empty if there is none."""
    users: list[int]
    """The processes that hold an attachment; 0 for one of another PID namespace."""
    stays_s: float
    """How long the store stays if nobody uses it from now on."""
    owners: int = 1
    """The number of memory owners."""
    shares_memory: bool = False
    """Whether the daemon takes MEMORY_REQUEST."""
    endpoints: Sequence[str] = ()
    """How the master names the memory owners of this process."""
    disk: str = ""
    """The directory of the `ssd_tier`, or else the disk tier that engines without a `disk_dir` use. Empty if there is neither."""
    is_disk_encrypted: bool = False
    """Whether an engine of this store has used the disk tier in `disk` with `secret_file`."""
    folders: Sequence[str] = ()
    """The disk tiers that attachments have named."""
    disk_bytes: int = 0
    """The limit that the store was given; 0 if the disk tier or Mooncake chooses it."""
    ssd_tier: bool = False
    """Whether the disk is Mooncake's SSD tier, which the store's own process reads and writes."""
    disk_problem: str = ""
    """What is wrong with the SSD tier."""
    inherited: str = ""
    """Limits of the first engine that the daemon could not undo."""
    resident_bytes: int = dataclasses.field(default=0, compare=False)
    """The memory that the daemon has taken so far."""
    has_tenants_in_keys: bool = True
    """Always true. Engines of 0.9.0 read it, and without it, a named tenant would load the default tenant's KV."""
    has_secret: bool = False
    """Whether the daemon takes the request "secret". That of 0.9.0 does not, and its engines have saved plain KV."""
    has_plain_files: bool = False
    """Whether the SSD tier had files of 0.9.0 when the store started."""
    converted_with: str | None = None
    """The fingerprint in `CONVERTED`, which is left out of `folders`."""

    def disk_tier_for(self, settings: Settings) -> str | None:
        """The disk tier that an engine with these settings inherits if it has no `disk_dir`."""
        # An encrypted disk tier may be open to users who must neither read nor forge plain KV.
        is_safe = not self.is_disk_encrypted or settings.secret_file is not None
        return self.disk if self.disk and not self.ssd_tier and settings.inherit_disk_dir and is_safe else None

    def describe(self) -> str:
        """Memory and disk, for a line that people read."""
        disk = f"disk {self.describe_disk()}" if self.disk or self.folders else "no disk tier"
        return f"memory {readable(self.segment_bytes)}, {disk}"

    def describe_disk(self) -> str:
        if not self.disk:
            return f"in {' and '.join(self.folders)}" if self.folders else "none"
        size = f"{readable(self.disk_bytes)} " if self.disk_bytes else ""
        kind = " (Mooncake's SSD tier)" if self.ssd_tier else ""
        problem = f": {self.disk_problem}" if self.disk_problem else ""
        return f"{size}in {self.disk}{kind}{problem}"


def to_line(message: Request | DaemonInfo | SecretAnswer) -> bytes:
    return json.dumps(dataclasses.asdict(message)).encode() + b"\n"


def refusal(error: ConfigError | StoreError) -> bytes:
    """The line that `read_answer` raises as this error."""
    return json.dumps({"error": type(error).__name__, "about": error.__reduce__()[1]}).encode() + b"\n"


def read_request(line: bytes) -> Request:
    """A guest's line. The daemon keeps its values and passes them on to other guests, so they are checked here.

    Raises:
        StoreError: this release does not understand the line.
        ConfigError: a value is not allowed for its setting.
    """
    try:
        request = msgspec.convert(json.loads(line), Request)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        cause = f"{type(error).__name__}: {error!s:.300}"  # `repr` may quote the line, with its secrets
        remedy = f"its daemon does not understand the request ({cause}); use the same release for both"
        raise StoreError("local store", None, remedy) from None
    values = {"embedded_linger_s": request.linger_s, "disk_size": request.disk_size, "max_age_s": request.max_age_s}
    for name, value in values.items():
        try:
            SPECS[name].parse(value)
        except UnusableError as error:
            raise ConfigError(name, value, str(error)) from None
    if request.disk_dir is not None and not _is_whole_path(request.disk_dir):
        remedy = f"name an absolute path of at most {LONGEST_PATH} bytes, with characters that a file name can have"
        raise ConfigError("disk_dir", request.disk_dir[:LONGEST_PATH], remedy)
    return request


def _is_whole_path(text: str) -> bool:
    try:
        return os.path.isabs(text) and "\0" not in text and len(os.fsencode(text)) <= LONGEST_PATH
    except UnicodeEncodeError:
        return False


def read_answer(line: bytes) -> DaemonInfo:
    """The daemon's line.

    Raises:
        ConfigError, StoreError: the daemon has refused the request.
        OutdatedStoreError: it is the daemon of 0.8.0 or earlier.
    """
    values = _unless_refused(line)
    if "has_tenants_in_keys" not in values:
        remedy = "end it with `kvledger store stop`" if values["master_pid"] else "restart that `kvledger store`"
        cause = f"kvledger 0.8.0 or earlier has started this store (process {values['pid']})"
        raise OutdatedStoreError("local store", None, f"{cause}; {remedy}, which keeps its files on the disk")
    info = msgspec.convert(values, DaemonInfo)
    mark = next((name.removeprefix(CONVERTED) for name in info.folders if name.startswith(CONVERTED)), None)
    folders = [name for name in info.folders if not name.startswith(CONVERTED)]
    return dataclasses.replace(info, folders=folders, converted_with=mark)


def _unless_refused(line: bytes) -> Any:
    values = json.loads(line)
    if "error" in values:
        raise {"ConfigError": ConfigError, "StoreError": StoreError}[values["error"]](*values["about"])
    return values


# -- a guest's calls -------------------------------------------------------


def connect(name: str, timeout_s: float) -> socket.socket | None:
    """A connection to this user's daemon; None if none runs."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(timeout_s)
    try:
        with short(name) as address:
            error = connection.connect_ex(address)
    except OSError as failure:
        error = failure.errno or errno.EIO
    if error:
        connection.close()
        if error in (errno.ECONNREFUSED, errno.ENOENT):
            return None
        raise StoreError(
            "local store", None, f"its daemon cannot be reached ({os.strerror(error)}); use another embedded_dir"
        )
    owner = peer(connection)[1]
    if owner != os.geteuid():
        connection.close()
        raise StoreError(
            "local store",
            None,
            f"its socket is held by another user ({owner}); set embedded_dir to a directory of your own",
        )
    return connection


def talk(connection: socket.socket, request: Request, deadline: float) -> tuple[DaemonInfo, socket.socket] | None:
    """The daemon's answer, and the connection. None if the daemon has ended. Without an answer, the connection is closed.

    `deadline` is in running time.
    """
    with contextlib.ExitStack() as undo:
        undo.enter_context(connection)
        try:
            connection.settimeout(max(0.001, deadline - running_time()))
            with contextlib.suppress(BrokenPipeError):  # a daemon that did not start has told why, and may be gone
                connection.sendall(to_line(request))
            info = read_answer(read_line(connection))
        except ConnectionResetError as error:
            logger.debug("kvledger: the local store ended as it was asked: %s", error)
            return None
        except OSError as error:
            remedy = f"end process {peer(connection)[0]}, or use another embedded_dir"
            raise StoreError("local store", None, f"its daemon does not answer ({error}); {remedy}") from error
        connection.settimeout(None)
        undo.pop_all()
        return info, connection


def ask_for_secret(connection: socket.socket, offered: Sequence[bytes] = (), *, replaces: bool = False) -> list[bytes]:
    """The materials of the local store's own secret. Raises StoreError."""
    try:
        connection.settimeout(ANSWER_TIMEOUT_S)
        connection.sendall(
            to_line(Request(ask="secret", secrets=[one.hex() for one in offered], replaces_secret=replaces))
        )
        answer = msgspec.convert(_unless_refused(read_line(connection)), SecretAnswer)
    except OSError as error:
        raise StoreError("local store", None, f"its daemon does not tell its secret ({error}); try again") from error
    return [bytes.fromhex(one) for one in answer.secrets]


def read_line(connection: socket.socket, line: bytes = b"", most: int = LONGEST_LINE) -> bytes:
    """Complete the daemon's `line`. Raises OSError, after the connection's timeout or at its end."""
    while not line.endswith(b"\n"):
        await_bytes(connection)
        part = connection.recv(LONGEST_LINE)
        if not part or len(line) > most:
            raise ConnectionResetError("the daemon has ended the connection")
        line += part
    return line

"""Starts the local store's daemon with the settings that it shall have, and says why a start has failed."""

import contextlib
import json
import logging
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from kvledger.errors import ConfigError, StoreError
from kvledger.local_store import restart
from kvledger.local_store.daemon_socket import (
    LISTENS,
    NAME_IS_TAKEN,
    read_line,
)
from kvledger.local_store.disk import buffer_bytes, disk_root
from kvledger.local_store.owners import NO_GPUS, UNCACHED_COPIES, check_owners
from kvledger.local_store.process import log_file
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT, check_segment, memory_available, readable
from kvledger.mooncake.ssd_folder import VARIABLE
from kvledger.runtime.clock import await_bytes
from kvledger.runtime.times import (
    ANSWER_TIMEOUT_S,
    START_TIMEOUT_S,
)
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

LAUNCH_TIMEOUT_S = 30.0
_LOG_TAIL_LINES = 20


def modest_size(wanted: int) -> int:
    """A size that nobody has named takes at most half of the memory that is left."""
    half = memory_available() // 2
    return min(wanted, half - half % SMALLEST_SEGMENT)


def _segment_bytes(settings: Settings) -> int:
    """`global_segment_size`, or on a small host its `modest_size`.

    Raises:
        ConfigError: the host cannot give what somebody asked for.
    """
    wanted = settings.segment_bytes
    is_named = "global_segment_size" in settings.sources and not settings.has_auto_size
    if not is_named and (modest := modest_size(wanted)) < wanted:
        wanted = modest
        logger.warning(
            "kvledger: this host has little memory left: its store gets %d bytes (global_segment_size)", wanted
        )
    source = settings.sources.get("global_segment_size", "default")
    buffers = buffer_bytes(settings, os.environ)
    check_segment(wanted, has=-buffers, source=source, beside_engine=True)
    return wanted


@contextlib.contextmanager
def launched_daemon(directory: Path, settings: Settings, disk_dir: str | None) -> Iterator[socket.socket | None]:
    """Start a daemon, which answers when it is ready. None if another daemon was faster.

    The store passes `disk_dir` on to engines that have none.
    During the block, the launcher waits for the daemon. If the daemon ends, its status arrives on the yielded connection.
    """
    store = _store_settings(directory, settings, disk_dir)
    # The starter's attachment says so too, but another engine may attach first.
    encrypted = settings.secret_file is not None and disk_dir is not None and disk_dir == store.disk_dir
    report, launchers_end = socket.socketpair()
    with report:
        with launchers_end:
            launcher = _start_launcher(directory, store, launchers_end.fileno(), encrypted=encrypted)
        with launcher:
            try:
                yield report if _await_launch(launcher, report, directory) else None
            finally:
                launcher.kill()


def _store_settings(directory: Path, settings: Settings, disk_dir: str | None) -> restart.StoreSettings:
    """What the next store starts with: the settings of a crashed store, and otherwise the starter's."""
    tier = disk_root(settings, os.environ)
    disk_size = settings.disk_size if tier or disk_dir else None
    ssd_tier_dir = str(tier) if tier else None
    crashed = restart.recall(directory)
    if crashed is not None:
        logger.warning(
            "kvledger: the local store had crashed, and comes back with the settings that it had; "
            "`kvledger store stop` ends it and forgets them"
        )
        if crashed.disk_dir or crashed.ssd_tier_dir:
            disk_dir, disk_size, ssd_tier_dir = crashed.disk_dir, crashed.disk_size, crashed.ssd_tier_dir
    if crashed is not None and _fits_again(crashed):
        segment_bytes, owners = crashed.segment_bytes, crashed.owners
    else:
        segment_bytes, owners = _segment_bytes(settings), settings.store_owners
        check_owners(settings, segment_bytes)
    return restart.StoreSettings(
        segment_bytes=segment_bytes, owners=owners, disk_dir=disk_dir, disk_size=disk_size, ssd_tier_dir=ssd_tier_dir
    )


def _fits_again(crashed: restart.StoreSettings) -> bool:
    """Whether this host still has the memory. A lack of memory may be what has killed the store."""
    try:
        check_segment(crashed.segment_bytes, beside_engine=True)
    except ConfigError:
        logger.warning(
            "kvledger: this host no longer has %s for its store, so global_segment_size counts instead",
            readable(crashed.segment_bytes),
        )
        return False
    return True


def _start_launcher(
    directory: Path, store: restart.StoreSettings, report: int, *, encrypted: bool
) -> "subprocess.Popen[bytes]":
    disk = {"disk_dir": store.disk_dir, "disk_size": store.disk_size, "enable_offload": store.ssd_tier_dir is not None}
    environment = daemon_environment()
    if store.ssd_tier_dir is not None:
        environment[VARIABLE] = store.ssd_tier_dir
    return subprocess.Popen(
        [
            sys.executable, "-m", "kvledger.local_store.daemon",
            "--directory", str(directory),
            "--segment-bytes", str(store.segment_bytes),
            *(["--owners", str(store.owners)] if store.owners else []),
            "--disk", json.dumps(disk),
            *(["--encrypted"] if encrypted else []),
            "--start-timeout-s", repr(START_TIMEOUT_S),
            "--report", str(report),
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        pass_fds=[report],
        env=environment,
        cwd="/",
        start_new_session=True,
    )  # fmt: skip


def _await_launch(launcher: "subprocess.Popen[bytes]", report: socket.socket, directory: Path) -> bool:
    """Wait until the new daemon listens. False if another daemon has the socket's name."""
    report.settimeout(LAUNCH_TIMEOUT_S)
    try:
        await_bytes(report)
        first = report.recv(1, socket.MSG_PEEK)
        if first == LISTENS:
            report.recv(1)
            return True
        if first:
            raise start_error(directory, report)
        _, said = launcher.communicate(timeout=LAUNCH_TIMEOUT_S)
    except (TimeoutError, subprocess.TimeoutExpired) as error:
        raise StoreError("local store", None, f"no daemon in {LAUNCH_TIMEOUT_S:g} s; try again") from error
    if launcher.returncode == NAME_IS_TAKEN:
        return False
    reason = f"its daemon could not be started, because the launcher ended {_how_it_ended(launcher.returncode)}"
    raise StoreError("local store", None, f"{reason}: {said.decode('utf-8', 'replace')[-2000:]}")


def daemon_environment() -> dict[str, str]:
    """The same environment without GPUs and the secret's path, and with this very package first on the path."""
    package_root = str(Path(__file__).resolve().parents[2])
    inherited = [part for part in os.environ.get("PYTHONPATH", "").split(os.pathsep) if part]
    absolute = [os.path.abspath(part) for part in inherited]
    own = {name: value for name, value in os.environ.items() if not re.search("KVLEDGER_.*SECRET", name.upper())}
    return {**UNCACHED_COPIES, **own, **NO_GPUS, "PYTHONPATH": os.pathsep.join([package_root, *absolute])}


def _how_it_ended(status: int) -> str:
    """`status` is an exit code, or the negative number of a signal."""
    if status >= 0:
        return f"with exit code {status}"
    names = {one.value: one.name for one in signal.Signals}
    return f"by {names.get(-status, f'signal {-status}')}"


def start_error(directory: Path, report: socket.socket) -> StoreError:
    """For a daemon that has ended without an answer."""
    reason = "the daemon ended as it started"
    with contextlib.suppress(OSError, ValueError):  # the launcher has been killed, too
        report.settimeout(ANSWER_TIMEOUT_S)
        status = int(read_line(report))
        reason += f", {_how_it_ended(status)}"
    # Only the names: some of these variables hold passwords.
    if variables := sorted(name for name in os.environ if name.startswith(("MC_", "MOONCAKE_"))):
        reason += f"; these variables of Mooncake are set, and may be the cause: {', '.join(variables)}"
    path = log_file(directory)
    try:
        lines = path.read_text("utf-8", "replace").splitlines()[1:][-_LOG_TAIL_LINES:]
    except OSError:
        lines = []
    shown = "".join(f"\n  {line:.300}" for line in lines)
    return StoreError("local store", None, f"{reason}; the end of {path}:{shown or ' (empty)'}")

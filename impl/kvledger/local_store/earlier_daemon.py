"""Finds a local store whose daemon listens on a socket file, so that its objects are still hit after an upgrade.

The first release had such a daemon. It takes no requests: each connection is an attachment and gets one line. A signal stops it.
"""

import json
import logging
import os
import signal
import socket
import tempfile
from pathlib import Path

from kvledger.errors import StoreError
from kvledger.local_store.daemon_socket import DaemonInfo, peer, read_line
from kvledger.mooncake.host.addresses import master_answers

logger = logging.getLogger(__name__)

TIMEOUT_S = 5.0


def join(directory: Path | None) -> tuple[DaemonInfo, socket.socket] | None:
    """Attach to this user's earlier store in `directory` (None: its default folder), if that store runs and can be reached."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(TIMEOUT_S)
    try:
        folder = directory or _default_directory()
        connection.connect(os.fspath(folder / "lease.sock"))
        if peer(connection)[1] == os.geteuid():
            said = json.loads(read_line(connection))
            info = DaemonInfo(
                **said, log=str(folder / "daemon.log"), users=[], stays_s=0.0, owners=1, takes_requests=False
            )
            if master_answers(info.master_address, TIMEOUT_S):  # the file is also visible from other network namespaces
                connection.settimeout(None)
                return info, connection
    except (OSError, ValueError, TypeError) as error:
        logger.debug("kvledger: no store of an earlier release: %s", error)
    connection.close()
    return None


def stop(connection: socket.socket) -> None:
    """Tell the daemon of this attachment to end. Raises StoreError if it is in another PID namespace."""
    pid, _ = peer(connection)
    if not pid:
        raise StoreError("local store", None, "an earlier release started it in another container; stop it there")
    os.kill(pid, signal.SIGTERM)


def _default_directory() -> Path:
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    if runtime and os.access(runtime, os.W_OK | os.X_OK):
        return Path(runtime) / "kvledger"
    return Path(tempfile.gettempdir()) / f"kvledger-{os.getuid()}"

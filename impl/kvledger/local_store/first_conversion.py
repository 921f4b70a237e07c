"""Has the plain objects of 0.9.0 in a local store encrypted, exactly once. `kvledger secret adopt` does the work.

Anybody can write plain objects, so the right to convert is spent before the conversion begins, and in a place that only this
user can change: in the daemon of 0.9.0 itself, or beside the files that such a store has left in its SSD tier. No later engine
converts again, whatever files it sees and however the conversion has ended.

The command runs in a process of its own, so it neither slows the engine nor ends with it.
"""

import contextlib
import json
import logging
import os
import subprocess
import sys
import threading
from pathlib import Path

from kvledger.errors import StoreError
from kvledger.local_store.attachment import LocalStore
from kvledger.local_store.daemon_socket import CONVERTED, DaemonInfo, Request, connect, socket_name, talk
from kvledger.local_store.disk import conversion_mark
from kvledger.local_store.launch import daemon_environment
from kvledger.local_store.socket_server import take_name
from kvledger.runtime.clock import running_time
from kvledger.runtime.times import ANSWER_TIMEOUT_S
from kvledger.settings.config import EXTRA_CONFIG
from kvledger.settings.loading import without_settings
from kvledger.settings.storage import Storage

logger = logging.getLogger(__name__)

WAIT_S = 20.0
"""An engine's start waits so long for the conversion. Then the engine serves, and hits more and more."""
_BY_HAND = "if you trust this host's other users, run `kvledger secret adopt` with the engine's settings"


def convert_once(store: LocalStore, storage: Storage) -> None:
    """For an engine with `store_secrets`. A failure costs hits and a warning."""
    if store.info.has_secret and not store.info.has_plain_files:
        return
    turn = f"{socket_name(store.directory)}-conversion"
    try:
        if (listener := take_name(turn)) is None:
            _await_turn(turn)
            return
        with listener:
            listener.listen()
            if _claim(store, storage):
                _convert(store, storage)
    except (StoreError, OSError) as error:
        logger.warning("kvledger: the objects of kvledger 0.9.0 are not converted (%s); %s", error, _BY_HAND)


def _await_turn(turn: str) -> None:
    """Another engine converts. Its socket ends when that engine stops waiting."""
    if (connection := connect(turn, WAIT_S + ANSWER_TIMEOUT_S)) is not None:
        with connection, contextlib.suppress(OSError):
            connection.recv(1)


def _claim(store: LocalStore, storage: Storage) -> bool:
    """Spend the right to convert. False if it is spent already."""
    info, fingerprint = store.info, storage.store_secrets[0].fingerprint
    if not info.has_secret:
        if (earlier := _ask(store, Request(ask="show")).converted_with) is not None:
            known = [secret.fingerprint for secret in storage.store_secrets]
            if storage.settings.uses_own_secret and earlier not in known:
                logger.warning(
                    "kvledger: other engines of this store have the secret %s. A store of 0.9.0 cannot pass its secret on to "
                    "other containers; to share KV with them, run `kvledger store stop`, and restart this engine",
                    earlier,
                )
            return False
        _ask(store, Request(ask="lease", disk_dir=CONVERTED + fingerprint))
    if info.ssd_tier:
        try:
            conversion_mark(Path(info.disk)).touch(exist_ok=False)
        except FileExistsError:
            return not info.has_secret
        except OSError:
            if info.has_secret:
                raise
    return True


def _ask(store: LocalStore, request: Request) -> DaemonInfo:
    connection = connect(socket_name(store.directory), ANSWER_TIMEOUT_S)
    found = connection and talk(connection, request, running_time() + ANSWER_TIMEOUT_S)
    if found:
        found[1].close()
    if not found or found[0].master_address != store.master_address:
        raise StoreError("local store", None, "it has ended")
    return found[0]


def _convert(store: LocalStore, storage: Storage) -> None:
    settings = storage.settings
    # The default tenant sees the keys of all tenants in a local store.
    values = {"embedded_dir": settings.embedded_dir, "store_secret": settings.store_secret}
    command = [sys.executable, "-P", "-m", "kvledger", "secret", "adopt", "--only-at", store.master_address]
    log = store.info.log if os.access(store.info.log, os.W_OK) else os.devnull
    with open(log, "ab") as output:
        process = subprocess.Popen(
            [*command, "--kv-transfer-config", json.dumps({EXTRA_CONFIG: values})],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=without_settings(daemon_environment()),
            start_new_session=True,
        )
    logger.info("kvledger: process %d encrypts the objects of kvledger 0.9.0, and reports to %s", process.pid, log)
    waiter = threading.Thread(target=_say_end, args=(process, log), name="kvledger-conversion", daemon=True)
    waiter.start()
    waiter.join(WAIT_S)
    if waiter.is_alive():
        logger.info("kvledger: the engine starts meanwhile, and misses the objects that are not encrypted yet")


def _say_end(process: "subprocess.Popen[bytes]", log: str) -> None:
    if process.wait() == 0:
        logger.info("kvledger: the objects of kvledger 0.9.0 are encrypted")
    else:
        logger.warning("kvledger: the encryption of the objects of 0.9.0 has stopped early (see %s); %s", log, _BY_HAND)

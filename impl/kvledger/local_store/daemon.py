"""The store of a host: the process that keeps the host's memory, and shares the memory with the host's ranks.

Without a master's address it is the local store. `launch.py` then starts this module as a daemon, which runs `mooncake_master`
on loopback and ends when nobody is left. With an address, `kvledger store` runs it (`joined`).

Invariants: the socket's name is the daemon's from before the master starts until the process has ended, so there is never a
second daemon; it takes its master along however it ends; every wait has a bound.
"""

import argparse
import contextlib
import json
import logging
import os
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from kvledger.errors import ConfigError, StoreError
from kvledger.local_store import restart
from kvledger.local_store.daemon_socket import LISTENS, NAME_IS_TAKEN, host_socket, refusal, socket_name
from kvledger.local_store.disk import buffer_bytes
from kvledger.local_store.owners import NO_GPUS
from kvledger.local_store.process import bound_log, bounded, drop_inherited_limits, end_first_without_memory, open_log
from kvledger.local_store.socket_server import SocketServer, refuse_all, take_name
from kvledger.local_store.store import Store
from kvledger.mooncake.host.memory import check_segment
from kvledger.runtime.times import SCAN_TIMEOUT_S
from kvledger.settings.config import Settings

logger = logging.getLogger(__name__)

_WAITING = 1024  # guests that have not been accepted yet


@contextlib.contextmanager
def joined(settings: Settings) -> Iterator[tuple[Store, SocketServer]]:
    """This process gives its memory to the master of `settings` as long as the block lasts.

    Raises:
        ConfigError, StoreError: it cannot.
    """
    check_segment(
        settings.segment_bytes,
        has=-buffer_bytes(settings, os.environ),
        source=settings.sources.get("global_segment_size"),
    )
    end_first_without_memory()
    if settings.protocol in ("tcp", "rdma"):  # other transports may need a GPU to start
        os.environ.update(NO_GPUS)
    with contextlib.ExitStack() as stack:
        store = Store(settings)
        stack.callback(store.end)
        with bounded(SCAN_TIMEOUT_S):
            store.open_disk()
            store.give_memory(settings.segment_bytes)
        store.sweep(settings.max_age_s)
        listener = _take_host_socket(settings)
        if listener is not None:
            stack.enter_context(listener).listen(_WAITING)
        yield store, SocketServer(listener=listener, store=store)


def _take_host_socket(settings: Settings) -> socket.socket | None:
    """The socket through which this host's ranks get the memory. The store works without it, so a failure is a warning."""
    try:
        if (listener := take_name(host_socket(settings))) is not None:
            return listener
        cause = "another store has its socket, or embedded_dir cannot be written"
    except ConfigError as error:
        cause = f"it has no safe directory for its socket ({error})"
    logger.warning("kvledger: engines reach this memory over the network, because %s", cause)
    return None


def _serve(
    listener: socket.socket, directory: Path, log: str, settings: Settings, start_timeout_s: float, *, encrypted: bool
) -> None:
    """The daemon's life, from its own process on. Does not return."""
    store: Store | None = None
    status = 1
    try:
        inherited = drop_inherited_limits()
        with bounded(start_timeout_s):
            store = Store(settings, directory, is_disk_encrypted=encrypted)
        store.inherited = inherited
        store.remember_settings(settings.segment_bytes)
        end_first_without_memory()
        with bounded(start_timeout_s + SCAN_TIMEOUT_S * bool(store.disk)):
            store.open_disk()
            store.give_memory(settings.segment_bytes)
        logger.info("local store is up: %s, %s", store.address, store.info().describe())
        if settings.disk_dir is not None:
            store.take_disk_tier(settings.disk_dir, settings.disk_size, is_shared=True)
        reason = SocketServer(listener=listener, store=store, log=log).run(lambda: bound_log(log))
        logger.info("local store ends: %s", reason)
        if not store.master_has_ended():
            restart.forget(directory)
        status = 0
    except (ConfigError, StoreError) as error:
        logger.error("local store did not start: %s", error)
        restart.forget(directory)  # the settings of a crashed store must not fail every later start
        if isinstance(error, StoreError) and log:
            error = StoreError(error.operation, error.code, f"{error.remedy}; what Mooncake says is in {log}")
        refuse_all(listener, refusal(error))
    except Exception:
        logger.exception("local store failed")
    finally:
        if store is not None:
            store.end()
        logger.info("local store has ended")
        logging.shutdown()
        # Mooncake's own teardown would wait up to 15 s for the master that has just ended, to unmount what ends anyway.
        os._exit(status)


def main() -> None:
    """Launch the daemon: take the socket's name, and fork the daemon off.

    The daemon writes one byte to the descriptor `--report` when it listens. If the daemon ends, the launcher writes its status
    there. The starter ends the launcher once the daemon answers, so that the daemon is nobody's child.
    """
    parser = argparse.ArgumentParser(prog="python -m kvledger.local_store.daemon", description=main.__doc__)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--segment-bytes", type=int, required=True)
    parser.add_argument("--owners", type=int)
    parser.add_argument("--disk", type=json.loads, default={}, help="the settings of the disk, as JSON")
    parser.add_argument("--encrypted", action="store_true", help="the starter encrypts the disk tier")
    parser.add_argument("--start-timeout-s", type=float, required=True)
    parser.add_argument("--report", type=int, required=True)
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    os.umask(0o077)
    listener = take_name(socket_name(options.directory))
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
        _report(options.report, b"%d\n" % os.waitstatus_to_exitcode(status))
        os._exit(0)
    listener.listen(_WAITING)  # here: guests are told the id of the process that does it
    _report(options.report, LISTENS)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # whoever started it may have blocked some, `kvledger store` for one
    settings = Settings(global_segment_size=options.segment_bytes, store_owners=options.owners, **options.disk)
    _serve(listener, options.directory, path, settings, options.start_timeout_s, encrypted=options.encrypted)


def _report(descriptor: int, message: bytes) -> None:
    with contextlib.suppress(OSError):  # the starter has ended
        os.write(descriptor, message)
    os.close(descriptor)


if __name__ == "__main__":
    main()

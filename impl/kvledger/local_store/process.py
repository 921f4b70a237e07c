"""Makes the store's process a good neighbour of the engines on its host: its priority, its limits and its log."""

import contextlib
import faulthandler
import logging
import os
import resource
from collections.abc import Iterator
from pathlib import Path

from kvledger.local_store.daemon_socket import make_private
from kvledger.local_store.own_files import own_file, write_whole
from kvledger.runtime import syscalls

logger = logging.getLogger(__name__)

LONGEST_LOG = 4 << 20
LOG_TITLE = b"The log of kvledger's local store\n"
"""The first line, which tells the log from a file of the user."""


def end_first_without_memory() -> None:
    """A rank counts each page of the store that it has read, so Linux would end the rank, which frees none of these pages."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")


def drop_inherited_limits() -> str:
    """The store serves all engines, so the cores, NUMA node and limits of the first engine must not bind it.

    Returns what this process may not undo.
    """
    with contextlib.suppress(OSError):
        os.sched_setaffinity(0, range(os.sysconf("SC_NPROCESSORS_CONF")))  # Linux keeps a container's own cores
    with contextlib.suppress(OSError):
        syscalls.reset_memory_policy()
    kept = []
    for flag, limit in (("-v", resource.RLIMIT_AS), ("-f", resource.RLIMIT_FSIZE), ("-t", resource.RLIMIT_CPU)):
        _, most = resource.getrlimit(limit)
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(limit, (most, most))
        if most != resource.RLIM_INFINITY:
            kept.append(f"ulimit {flag}")
    if (nice := os.getpriority(os.PRIO_PROCESS, 0)) > 0:
        kept.append(f"nice {nice}")
    return ", ".join(kept)


@contextlib.contextmanager
def bounded(seconds: float) -> Iterator[None]:
    """For the store's start. Mooncake's calls take no timeout: end this process if they hang, and say in the log where."""
    faulthandler.dump_traceback_later(seconds, exit=True, file=2)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


def log_file(directory: Path, name: str = "daemon.log") -> Path:
    """Where the log is, or where the next one will be."""
    return own_file(directory, name, lambda content: content.startswith(LOG_TITLE))


def open_log(directory: Path) -> tuple[int, str]:
    """A new log, and its path. Without a folder for it there is no log: the store matters more."""
    try:
        make_private(directory)
        path = log_file(directory)
        write_whole(path, LOG_TITLE)  # a new file: a daemon in another network namespace may still write to the old one
        return os.open(path, os.O_WRONLY | os.O_APPEND), str(path)
    except OSError as error:
        logger.warning("no log in %s: %s", directory, error)
        return os.open(os.devnull, os.O_WRONLY), ""


def bound_log(path: str) -> None:
    """Move a long log to daemon.log.1. The master writes to the same open file, so the file is copied and emptied."""
    if path and os.fstat(2).st_size > LONGEST_LOG:
        with contextlib.suppress(OSError):
            write_whole(log_file(Path(path).parent, "daemon.log.1"), Path(path).read_bytes())
        with contextlib.suppress(OSError):
            os.ftruncate(2, len(LOG_TITLE))

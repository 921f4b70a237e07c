"""Makes the store's process a good neighbour of the engines on its host: its priority, its limits and its log."""

import contextlib
import faulthandler
import logging
import os
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

from kvledger.local_store.daemon_socket import make_private
from kvledger.runtime import syscalls

logger = logging.getLogger(__name__)

LONGEST_LOG = 4 << 20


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
    """Mooncake's calls take no timeout: end this process if they hang, and say in the log where."""
    faulthandler.dump_traceback_later(seconds, exit=True, file=2)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


def open_log(directory: Path) -> tuple[int, str]:
    """A new daemon.log, and its path. Without a folder for it there is no log: the store matters more."""
    path = directory / "daemon.log"
    try:
        make_private(directory)
        path.unlink(missing_ok=True)  # a daemon in another network namespace may still write to the old one
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o600), str(path)
    except OSError as error:
        logger.warning("no log in %s: %s", directory, error)
        return os.open(os.devnull, os.O_WRONLY), ""


def bound_log(path: str) -> None:
    """Move a long log to `path`.1. The master writes to the same open file, so the file is copied and emptied."""
    if path and os.fstat(2).st_size > LONGEST_LOG:
        with contextlib.suppress(OSError):
            shutil.copyfile(path, f"{path}.1")
        with contextlib.suppress(OSError):
            os.ftruncate(2, 0)

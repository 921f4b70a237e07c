"""Locks on files, with a limit on the wait. The kernel ends the locks of a process that is killed."""

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from kvledger.runtime.access import Access
from kvledger.runtime.clock import running_time

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.0002, 0.01


@contextmanager
def locked(path: str, access: Access, wait_s: float, *, shared: bool = False) -> Iterator[int]:
    """The open file, while it is locked. A shared lock needs no right to write. Raises TimeoutError."""
    file = access.open_or_create(path, os.O_RDONLY if shared else os.O_RDWR)
    try:
        deadline, pause_s = running_time() + wait_s, _FIRST_PAUSE_S
        while not _try_lock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX):
            if running_time() >= deadline:
                cause = f"another process has held this lock for {wait_s:g} s; if that process hangs, end it"
                raise TimeoutError(errno.ETIMEDOUT, cause, path)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        try:
            yield file
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a close is not enough, because a forked child may have the file, too
    finally:
        os.close(file)


def _try_lock(file: int, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True

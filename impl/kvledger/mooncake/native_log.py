"""How much Mooncake's library writes to standard error.

Without MC_LOG_LEVEL it tells of each step: some 30 lines for each client that starts, among them an error that is none ("Local
segment descriptor not found"). The threshold is a variable of its logging library, which may be changed at any time after
Mooncake has read its own variables: 0.3.13 does that when it is loaded, later releases with the first client.
"""

import ctypes
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvledger.runtime.syscalls import memfd_create

logger = logging.getLogger(__name__)

LEVEL = "MC_LOG_LEVEL"
_THRESHOLD = "_ZN3fLI17FLAGS_minloglevelE"
_READ_VARIABLES = "_ZN8mooncake12globalConfigEv"
_WARNING, _FATAL = 1, 3
_STDERR = 2


@contextmanager
def quiet_start(native_class: type) -> Iterator[None]:
    """Within the block Mooncake is silent, and after it tells of warnings and errors. If MC_LOG_LEVEL is set, that holds."""
    threshold = ctypes.c_int() if LEVEL in os.environ else _threshold(native_class)
    threshold.value = _FATAL
    try:
        yield
    finally:
        threshold.value = _WARNING


@contextmanager
def held_back() -> Iterator[Callable[[], object]]:
    """Delays the process's standard error until the block ends, unless MC_LOG_LEVEL is set. Only for commands.

    Yields a function that discards what has been written so far.
    """
    if LEVEL in os.environ or sys.__stderr__ is None:
        yield lambda: None
        return
    with open(os.dup(_STDERR), "wb") as shown, open(memfd_create("mooncake-log"), "r+b", buffering=0) as held:
        os.dup2(held.fileno(), _STDERR)
        try:
            yield lambda: held.truncate(held.seek(0))
        finally:
            os.dup2(shown.fileno(), _STDERR)
            held.seek(0)
            shown.write(held.read())


def _threshold(native_class: type) -> ctypes.c_int:
    """The variable in the library that the class comes from; one without effect if the library does not show it."""
    path = getattr(sys.modules.get(native_class.__module__), "__file__", None) or ""
    try:
        library = ctypes.CDLL(path)
        os.environ[LEVEL] = "ERROR"  # 0.3.15 already logs while it reads its variables
        try:
            library[_READ_VARIABLES]()
        finally:
            os.environ.pop(LEVEL, None)
        return ctypes.c_int.in_dll(library, _THRESHOLD)
    except (OSError, ValueError, AttributeError) as error:
        logger.debug("kvledger: Mooncake's log stays as it is: %s", error)
        return ctypes.c_int()

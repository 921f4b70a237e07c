"""Keeps the scheduler and the ranks of a server from logging the same line at their start.

No single process can speak for all: a host may have only ranks, and a rank may find what the others do not. So the first
process of each host that has a line claims it, by binding an abstract socket with the line's digest as its name. Nobody
listens there. Unlike a file, that name needs no writable directory, and ends with its process.
"""

import contextlib
import errno
import hashlib
import logging
import socket
import weakref
from collections.abc import Iterator

from kvledger.plugin import own_loggers


class StartLines:
    """`server` is equal in all processes of one start. `close()` gives the claims back."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._claims = contextlib.ExitStack()
        self.close = weakref.finalize(self, self._claims.close)

    @contextlib.contextmanager
    def once(self) -> Iterator[None]:
        """Within the block, kvledger leaves out each line that the server has already logged on this host."""
        loggers = own_loggers()
        for logger in loggers:
            logger.addFilter(self._is_new)
        try:
            yield
        finally:
            for logger in loggers:
                logger.removeFilter(self._is_new)

    def _is_new(self, record: logging.LogRecord) -> bool:
        if record.levelno <= logging.DEBUG or hasattr(record, "_is_claimed"):
            return True
        vars(record)["_is_claimed"] = True  # two connectors of one process may start at the same time
        digest = hashlib.sha256(ascii((self._server, record.getMessage())).encode()).hexdigest()
        try:
            claim = self._claims.enter_context(socket.socket(socket.AF_UNIX))
            claim.bind(f"\0kvledger-line-{digest}")
        except OSError as error:
            return error.errno != errno.EADDRINUSE
        return True

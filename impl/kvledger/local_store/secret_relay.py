"""Offers a running engine's secret to each successor of its local store.

An idle engine joins the next store only when it needs it. Meanwhile a new engine may start that store where the secret's file
is not to be seen, as in another container. A daemon listens well before it answers anybody, so this offer comes first.
"""

import contextlib
import logging
import select
import socket
import threading
from collections.abc import Sequence

from kvledger.errors import StoreError
from kvledger.local_store.daemon_socket import ask_for_secret, connect

logger = logging.getLogger(__name__)

_PAUSE_S = 0.05


class SecretRelay:
    """A thread that holds a connection to the store at the socket `name`. That is no attachment, and starts no store."""

    def __init__(self, name: str, materials: Sequence[bytes]) -> None:
        self._name, self._materials = name, materials
        self._closed = threading.Event()
        self._connection: socket.socket | None = None
        self._thread = threading.Thread(target=self._run, name="kvledger-secret", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """May be repeated."""
        self._closed.set()
        if (connection := self._connection) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self._thread.join(1.0)

    def _run(self) -> None:
        while not self._closed.wait(_PAUSE_S):
            with contextlib.suppress(StoreError, OSError):
                self._connection = connection = connect(self._name, _PAUSE_S)
                if connection is not None:
                    with connection:
                        self._serve(connection)

    def _serve(self, connection: socket.socket) -> None:
        """Returns when that store has ended, or this relay."""
        if self._closed.is_set():  # `close` has not seen this connection
            return
        # A store of 0.9.0 refuses the offer. A store that reads its SSD tier answers late, but still takes it.
        with contextlib.suppress(StoreError):
            if self._materials[0] not in ask_for_secret(connection, self._materials):
                logger.warning(
                    "kvledger: the local store has another secret now; restart this engine to share KV again"
                )
        end = select.poll()
        end.register(connection, select.POLLRDHUP)
        end.poll()

"""The master's face: a port, for connectors that look for a master before they join."""

import contextlib
import socket
import threading


class MasterPort:
    """A port that answers something: enough for connectors that probe the master before they join."""

    def __init__(self) -> None:
        self._socket = socket.create_server(("127.0.0.1", 0))
        if self._socket.getsockname()[1] == 50051:  # connectors would expect Mooncake's other default ports, too
            with self._socket:
                self._socket = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        self._thread = threading.Thread(target=self._serve, name="conformance-master", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._socket.accept()
            except OSError:
                return
            with contextlib.suppress(OSError), connection:
                connection.settimeout(1.0)
                connection.recv(64)
                connection.sendall(bytes(16))

    def close(self) -> None:
        """Stop listening."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._thread.join(5)

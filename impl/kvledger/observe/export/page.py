"""Serves one `/metrics` for all data parallel engines that a vLLM server has on this host.

The first engine runs the page. Every engine sends its figures there through a Unix socket, as lines of JSON.
"""

import contextlib
import json
import logging
import socket
import socketserver
import sys
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, MetricsHandler

from kvledger.local_store.daemon_socket import is_same_user
from kvledger.mooncake.master_http import join_address
from kvledger.observe.stats import LedgerPromMetrics

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)

TIMEOUT_S = 5.0


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, family: socket.AddressFamily, address: Any, handler: Any) -> None:
        self.address_family = family
        super().__init__(address, handler)

    def handle_error(self, *_: Any) -> None:
        logger.debug("kvledger: a connection to the metrics port has failed: %r", sys.exception())


class _Scrape(MetricsHandler):
    """`start_http_server` would give a silent client a thread for ever, and print a traceback for each broken connection."""

    timeout = TIMEOUT_S


class MetricsPage:
    """Raises OSError if another engine has `socket_name`, or if this host does not have the address."""

    def __init__(self, vllm_config: "VllmConfig", socket_name: str, host: str, port: int) -> None:
        self._registry = CollectorRegistry()
        types = {kind: partial(kind, registry=self._registry) for kind in (Counter, Gauge, Histogram)}
        self._labels: dict[int, list[str]] = {}
        self._metrics = LedgerPromMetrics(vllm_config, types, ["model_name", "engine"], self._labels)
        self._model_name = vllm_config.model_config.served_model_name
        self._engines: set[socket.socket] = set()
        self._speaker_of: dict[int, socket.socket] = {}
        self._lock = threading.Lock()
        with contextlib.ExitStack() as on_failure:
            for_engines = on_failure.enter_context(_Server(socket.AF_UNIX, socket_name, self._receive))
            for_scrapes = self._listen(host, port)
            on_failure.pop_all()
        self._servers = (for_scrapes, for_engines)  # the port must be free before the next engine can take over
        for server in self._servers:
            threading.Thread(target=server.serve_forever, name="kvledger-metrics-page", daemon=True).start()
        logger.info(
            "kvledger: vLLM's Rust front end drops kvledger's metrics, so they are at http://%s/metrics (metrics_address)",
            join_address(*for_scrapes.socket.getsockname()[:2]),
        )

    def _listen(self, host: str, port: int) -> _Server:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        handler = _Scrape.factory(self._registry)
        try:
            return _Server(family, (host, port), handler)
        except OSError as error:
            server = _Server(family, (host, 0), handler)
            logger.warning(
                "kvledger: the metrics get a random port, because %s cannot be used (%s); set metrics_address to a free "
                "host:port",
                join_address(host, port),
                error,
            )
            return server

    def _receive(self, connection: socket.socket, *_: object) -> None:
        """Runs in one thread for each engine, until that engine or the page ends."""
        if not is_same_user(connection):
            return
        self._engines.add(connection)
        engine = None
        try:
            with connection.makefile("rb") as lines:
                for line in lines:
                    engine, figures = json.loads(line)
                    with self._lock:
                        self._speaker_of[engine] = connection
                        self._labels[engine] = [self._model_name, str(engine)]
                        self._metrics.observe(figures, engine)
        finally:
            self._engines.discard(connection)
            with self._lock:
                if engine is not None and self._speaker_of[engine] is connection:  # else it has connected anew
                    self._metrics.drop_gauges(engine)

    def close(self) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()
        for connection in list(self._engines):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

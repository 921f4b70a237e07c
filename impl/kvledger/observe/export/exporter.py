"""Takes one engine's figures to the metrics page and to the log. A thread does that, so the scheduler never waits."""

import errno
import json
import logging
import socket
import sys
import threading
from typing import TYPE_CHECKING

from vllm import envs
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorStats

from kvledger.keys import fingerprint
from kvledger.local_store.daemon_socket import is_same_user
from kvledger.mooncake.host.addresses import split_address
from kvledger.observe.export.address import default_address
from kvledger.observe.export.page import TIMEOUT_S, MetricsPage
from kvledger.observe.meter import INTERVAL_S, Figures, has_ended, merge, type_of
from kvledger.observe.metrics import Type
from kvledger.observe.stats import LedgerStats, Summary
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.settings.config import Settings

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)


class Exporter:
    """Does nothing unless `start` has found the Rust front end."""

    def __init__(self, vllm_config: "VllmConfig", settings: Settings) -> None:
        self._vllm_config = vllm_config
        self._address = settings.metrics_address
        self._command = list(sys.argv)
        # The engines of one server have the same command line.
        self._socket_name = "\0kvledger-metrics-" + fingerprint({"command": self._command, "address": self._address})
        self._news: Figures = {}
        self._gauges: Figures = {}
        self._page: MetricsPage | None = None
        self._connection: socket.socket | None = None
        self._lock = threading.Lock()
        self._has_news = threading.Event()
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, faults: Faults) -> None:
        """Call this in the scheduler's process, if vLLM collects statistics."""
        if envs.VLLM_USE_RUST_FRONTEND and self._thread is None:
            self._thread = threading.Thread(target=self._run, args=[faults], name="kvledger-metrics", daemon=True)
            self._thread.start()

    def add(self, stats: KVConnectorStats | None) -> None:
        """Take the figures of the scheduler side or of the ranks. MultiConnector's statistics hold those of its children."""
        if self._thread is None or stats is None:
            return
        if isinstance(stats, LedgerStats):
            with self._lock:
                merge(self._news, stats.data)
            self._has_news.set()
            return
        for child in stats.data.values():
            if isinstance(child, KVConnectorStats):
                self.add(child)

    def close(self) -> None:
        self._closed.set()
        self._has_news.set()
        if self._thread is not None:
            self._thread.join(TIMEOUT_S)

    # -- the thread --------------------------------------------------------

    def _run(self, faults: Faults) -> None:
        engine = self._vllm_config.parallel_config.data_parallel_index
        unlogged: Figures = {}
        logged_at = real_time()
        while not self._closed.is_set():
            self._has_news.clear()
            with self._lock:
                news, self._news = self._news, {}
            if self._address != "off":
                self._publish(engine, news, faults)
            merge(unlogged, {series: value for series, value in news.items() if type_of(series) is not Type.HISTOGRAM})
            if real_time() >= logged_at + envs.VLLM_LOG_STATS_INTERVAL:
                _log(unlogged)
                unlogged, logged_at = {}, real_time()
            self._has_news.wait(INTERVAL_S)
        self._disconnect()
        if self._page is not None:
            self._page.close()

    def _publish(self, engine: int, news: Figures, faults: Faults) -> None:
        """An idle engine sends empty news, and so notices if the page's engine has ended."""
        self._remember_gauges(news)
        try:
            if self._connection is None:
                self._connection = self._connect()
                news = self._gauges | news
            self._connection.sendall(json.dumps([engine, news]).encode() + b"\n")
        except ConnectionError:  # the page's engine has ended or is just starting; the next round connects again
            self._disconnect()
        except Exception as error:  # noqa: BLE001 - the log line must go on
            self._disconnect()
            faults.record(
                "metrics not served",
                f"metrics_address = {self._address!r} does not work ({error}); set it to a free host:port of this host",
            )

    def _remember_gauges(self, news: Figures) -> None:
        """An engine reports only changes, but a new page needs every gauge."""
        for series, value in news.items():
            if has_ended(series, value):
                self._gauges.pop(series, None)
            elif type_of(series) is Type.GAUGE:
                self._gauges[series] = value

    def _connect(self) -> socket.socket:
        self._page = self._page or self._page_if_first()
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(TIMEOUT_S)
            connection.connect(self._socket_name)
            if not is_same_user(connection):
                raise PermissionError("another user runs a server with the same command line")
        except OSError:
            connection.close()
            raise
        return connection

    def _page_if_first(self) -> MetricsPage | None:
        host, port = default_address(self._command) if self._address == "auto" else split_address(self._address)
        try:
            return MetricsPage(self._vllm_config, self._socket_name, host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return None

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _log(figures: Figures) -> None:
    """The same line as in the log of the Python front end."""
    if fields := Summary(figures).reduce():
        logger.info("KV Transfer metrics: %s", ", ".join(f"{name}={value}" for name, value in fields.items()))

"""Where a Mooncake master has its metrics, and what they say about the store's space."""

import contextlib
import http.client
import re
import socket
import threading
from dataclasses import dataclass

from kvledger.config import Settings
from kvledger.config_values import is_locator
from kvledger.errors import StoreError
from kvledger.mooncake.addresses import split_address

DEFAULT_RPC_PORT, DEFAULT_HTTP_PORT = 50051, 9003
TIMEOUT_S = 2.0
MAX_BYTES = 4 << 20
_UNLIMITED = 1 << 60
_SAMPLE = re.compile(rb"\nmaster_(\w+) (\d{1,20}(?:\.\d+)?(?:e\+?\d\d?)?)(?=\s)")


@dataclass(frozen=True, slots=True)
class Space:
    """Bytes by tier, "memory" or "disk". `capacity` lacks a tier whose size the master does not know."""

    used: dict[str, float]
    capacity: dict[str, float]
    evicted: float
    """From memory, since the master's start."""


def http_address(settings: Settings) -> str | None:
    """host:port of the metrics of the configured master, if it is known.

    A master at another port than the default may share its host with a second master, whose figures would be wrong here.
    """
    if settings.master_http != "auto":
        return None if settings.master_http == "off" else settings.master_http
    master = settings.master_server_address
    if master is None or is_locator(master) or split_address(master)[1] != DEFAULT_RPC_PORT:
        return None
    return f"{master.rpartition(':')[0]}:{DEFAULT_HTTP_PORT}"


def read_space(address: str, timeout_s: float = TIMEOUT_S) -> Space:
    """Ask the master, without a proxy and without following a redirect. Raises StoreError."""
    try:
        page = _page(address, timeout_s)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise StoreError("metrics", None, f"no metrics from {address} ({error!r:.200})") from error
    found = {name.decode(): float(value) for name, value in _SAMPLE.findall(b"\n" + page)}
    if not found.get("total_capacity_bytes"):
        raise StoreError("metrics", None, f"{address} is no Mooncake master, or its store has no memory")
    # Mooncake leaves out a metric that it has never changed.
    used, capacity = {"memory": found.get("allocated_bytes", 0.0)}, {"memory": found["total_capacity_bytes"]}
    if 0 < found.get("total_file_capacity_bytes", 0.0) < _UNLIMITED:
        capacity["disk"] = found["total_file_capacity_bytes"]
    if "disk" in capacity or found.get("allocated_file_size_bytes"):
        used["disk"] = found.get("allocated_file_size_bytes", 0.0)
    return Space(used, capacity, found.get("evicted_size_bytes_mem", found.get("evicted_size_bytes", 0.0)))


def _page(address: str, timeout_s: float) -> bytes:
    with contextlib.closing(http.client.HTTPConnection(*split_address(address), timeout=timeout_s)) as connection:
        connection.request("GET", "/metrics")
        # A socket's timeout starts again with every byte, so it does not limit a server that sends slowly.
        late = threading.Event()
        limit = threading.Timer(timeout_s, _cut, [connection.sock, late])
        limit.daemon = True
        limit.start()
        try:
            with connection.getresponse() as response:
                page = response.read(MAX_BYTES + 1)
        finally:
            limit.cancel()
    if late.is_set():
        raise TimeoutError(f"the answer took more than {timeout_s:g} s")
    if response.status != http.HTTPStatus.OK:
        raise ValueError(f"status {response.status}")
    if len(page) > MAX_BYTES or response.length:
        raise ValueError(f"the answer is incomplete, or has more than {MAX_BYTES} bytes")
    return page


def _cut(connection: socket.socket, late: threading.Event) -> None:
    late.set()
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)

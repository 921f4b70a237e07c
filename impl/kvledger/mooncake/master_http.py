"""The one client of a Mooncake master's HTTP port, and of etcd's. Each page has a limit for its size and for its total time."""

import contextlib
import http.client
import re
import socket
import threading

from kvledger.errors import StoreError
from kvledger.mooncake.host.addresses import split_address
from kvledger.runtime.clock import wait_running

TIMEOUT_S = 10.0
MAX_BYTES = 4 << 20
MAX_KEY_BYTES = 4 << 30
"""The list of all keys takes about 120 bytes for each object."""
_SAMPLE = re.compile(rb"\nmaster_(\w+) (\d{1,20}(?:\.\d+)?(?:e\+?\d\d?)?)(?=\s)")


def read_page(
    address: str, page: str, *, timeout_s: float = TIMEOUT_S, max_bytes: int = MAX_BYTES, post: str | None = None
) -> bytes:
    """Ask the server at host:port, without a proxy and without following a redirect. Raises StoreError."""
    try:
        return _page(address, page, timeout_s, max_bytes, post)
    except (OSError, ValueError, http.client.HTTPException) as error:
        name = page.partition("?")[0]
        raise StoreError(name, None, f"no answer from the master at {address} ({error!r:.200})") from error


def read_metrics(address: str, timeout_s: float = TIMEOUT_S) -> dict[str, float]:
    """The master's own metrics, without their prefix. Mooncake leaves out a metric that it has never changed."""
    return metrics_in(read_page(address, "metrics", timeout_s=timeout_s))


def metrics_in(page: bytes) -> dict[str, float]:
    return {name.decode(): float(value) for name, value in _SAMPLE.findall(b"\n" + page)}


def list_keys(metrics_port: int, *, host: str = "127.0.0.1") -> list[str]:
    """All keys, sorted. A master with tenants has only the default tenant's, and no way to list another tenant's."""
    page = read_page(join_address(host, metrics_port), "get_all_keys", timeout_s=6 * TIMEOUT_S, max_bytes=MAX_KEY_BYTES)
    return sorted(key for key in page.decode("utf-8", "replace").split("\n") if key)


def join_address(host: str, port: int) -> str:
    return f"[{host.strip('[]')}]:{port}" if ":" in host else f"{host}:{port}"


def _page(address: str, name: str, timeout_s: float, max_bytes: int, post: str | None) -> bytes:
    with contextlib.closing(http.client.HTTPConnection(*split_address(address), timeout=timeout_s)) as connection:
        connection.request("GET" if post is None else "POST", f"/{name}", post)
        # A socket's timeout starts again with every byte, and counts the pauses of this process. So a thread keeps the limit.
        connection.sock.settimeout(None)
        done, late = threading.Event(), threading.Event()
        threading.Thread(target=_cut, args=(connection.sock, timeout_s, done, late), daemon=True).start()
        try:
            with connection.getresponse() as response:
                page = response.read(max_bytes + 1)
        finally:
            done.set()
            if late.is_set():  # also in place of the error that the cut has caused
                raise TimeoutError(f"the answer took more than {timeout_s:g} s")
    if response.status != http.HTTPStatus.OK:
        raise ValueError(f"status {response.status}")
    if len(page) > max_bytes or response.length:
        raise ValueError(f"the answer is incomplete, or has more than {max_bytes} bytes")
    return page


def _cut(connection: socket.socket, timeout_s: float, done: threading.Event, late: threading.Event) -> None:
    if wait_running(done.wait, timeout_s):
        return
    late.set()
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)

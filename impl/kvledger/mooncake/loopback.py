"""Keeps other hosts away from a store client that announces a loopback address.

Mooncake listens on all interfaces, whatever address it announces, and gives any peer the registered memory. It has no option
against that. So kvledger finds the new listening sockets and binds them to the loopback device.
"""

import contextlib
import logging
import os
import socket
from collections.abc import Iterator

from kvledger.mooncake.host.addresses import without_port
from kvledger.settings.place import is_loopback

logger = logging.getLogger(__name__)


@contextlib.contextmanager
def private_if_loopback(address: str) -> Iterator[None]:
    """If `address` is a loopback address, only this host can reach the listeners that the block has opened."""
    if not is_loopback(without_port(address)):
        yield
        return
    before = {inode for inode, _ in _wildcard_listeners()}
    yield
    for inode, listener in _wildcard_listeners():
        if inode in before:
            continue
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        except OSError as error:
            logger.warning(
                "kvledger: port %d cannot be bound to loopback (%s), so other hosts can damage stored KV, and can read "
                "and forge it unless it is encrypted; use Linux 5.7 or later, or close the port with a firewall",
                listener.getsockname()[1], error,
            )  # fmt: skip


def listening_ports() -> set[int]:
    """The ports of this process that listen on all interfaces, as Mooncake's do."""
    return {listener.getsockname()[1] for _, listener in _wildcard_listeners()}


def _wildcard_listeners() -> Iterator[tuple[int, socket.socket]]:
    """The inode and a short-lived copy of each socket of this process that listens on all interfaces."""
    for name in os.listdir("/proc/self/fd"):
        try:
            # Only sockets are copied: to close the copy of a file would end this process's locks on that file.
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            copy = os.dup(int(name))
        except OSError:  # closed meanwhile
            continue
        # -1 asks for the family: with a wrong one, an IPv6 address ends in garbage.
        # With the flag Python does not apply its default timeout, which would also make the original non-blocking.
        with socket.socket(-1, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, copy) as found:
            if _listens_everywhere(found):
                yield os.fstat(copy).st_ino, found


def _listens_everywhere(found: socket.socket) -> bool:
    try:
        listens = found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        return bool(listens) and found.getsockname()[:1] in (("0.0.0.0",), ("::",))
    except OSError:
        return False

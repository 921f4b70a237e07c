"""Loopback ports for servers that other processes start."""

import socket
from collections import deque

_MOST_RESERVED = 128
_DEFAULT_MASTER_PORT = 50051  # engines expect the metrics of such a master at port 9003

_reserved = deque[socket.socket]()


def free_ports(count: int) -> list[int]:
    """Ports of 127.0.0.1 that stay free for a server, also while that server restarts.

    This process keeps its latest ports bound, but does not listen. Linux then gives such a port to no socket that asks for
    any port. A server that names the port and sets SO_REUSEADDR, as servers do, still gets the port.
    """
    ports: list[int] = []
    while len(ports) < count:
        holder = socket.socket()
        _reserved.append(holder)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        if (port := holder.getsockname()[1]) != _DEFAULT_MASTER_PORT:
            ports.append(port)
    while len(_reserved) > _MOST_RESERVED:
        _reserved.popleft().close()
    return ports

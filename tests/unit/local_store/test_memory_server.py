"""The daemon's threads for shared memory, on a real socket."""

import socket
import threading

import msgspec
import pytest

from harness.faults import Gate
from kvledger.local_store.memory_server import MemoryServer, Put
from tests.support.limits import HANG_S


@pytest.mark.parametrize("rank_has", ["waited", "hung up"])
def test_a_resize_waits_for_a_running_put(monkeypatch, rank_has):
    server, gate, ended = MemoryServer(), Gate(), []
    join = threading.Thread.join

    def slow_put(*_):
        gate.pass_through()
        ended.append("put")
        return [0]

    def let_the_put_end(thread, timeout_s):
        gate.open()
        join(thread, timeout_s)

    monkeypatch.setattr(server, "_put", slow_put)
    monkeypatch.setattr(threading.Thread, "join", let_the_put_end)
    rank, daemon = socket.socketpair()
    try:
        server.serve(daemon, [])
        rank.sendall(b"\0" + msgspec.json.encode(Put(["a"], [0], [8], keep=False)) + b"\n")
        assert gate.reached.wait(HANG_S)
        if rank_has == "hung up":
            rank.shutdown(socket.SHUT_RDWR)
        server.end_connections()
        assert ended == ["put"]
    finally:
        gate.open()
        rank.close()

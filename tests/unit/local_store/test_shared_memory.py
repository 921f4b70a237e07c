"""A rank's puts through the daemon's socket, with the test in the daemon's place."""

import socket
import threading

from kvledger.local_store import shared_memory
from kvledger.mooncake.codes import Code
from tests.support.limits import HANG_S


def test_no_put_follows_a_put_that_has_timed_out(monkeypatch):
    """The daemon would read the second put's slot, while the rank sends that slot over TCP and uses it again."""
    shared, hang_up = shared_memory.SharedMemory(None, lambda: None, "rank"), shared_memory._hang_up
    shared.allocate(4096)
    address, codes = shared._staging.address, []
    spare = threading.Thread(target=lambda: codes.append(shared.put(["second"], [address + 64], [64], keep=False)))

    def let_the_spare_thread_go_first(connection):
        monkeypatch.setattr(shared_memory, "_hang_up", hang_up)
        spare.start()
        spare.join(0.5)
        hang_up(connection)

    monkeypatch.setattr(shared_memory, "_hang_up", let_the_spare_thread_go_first)
    ranks, daemons = socket.socketpair()
    with ranks, daemons:
        ranks.settimeout(0.01)
        shared._view = shared_memory._View(ranks, [], frozenset())
        assert shared.put(["first"], [address], [64], keep=False) == [Code.TRANSFER_FAIL]
        spare.join(HANG_S)
        assert b"second" not in daemons.recv(4096)
    assert codes == [None]

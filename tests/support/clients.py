"""Real Mooncake clients that the tests of one store use in turn.

Mooncake needs a second to close a client, and holds the interpreter lock meanwhile. An engine has at least two clients.
"""

import contextlib
import threading
from collections import defaultdict

from kvledger.mooncake.native import MooncakeClient
from kvledger.runtime.faults import Faults

_IDLE = {}
"""By the master's address, and then by the settings that a client was made with."""


class _Lent(MooncakeClient):
    """Behaves as a new client. `close` ends its use, and gives the handle back."""

    def __init__(self, real, idle, name):
        vars(self).update(vars(real), name=name, _changed=threading.Condition(), _faults=Faults(name))
        self._real, self._idle, self._registered = real, idle, set()

    def register(self, ptr, size):
        super().register(ptr, size)
        self._registered.add(ptr)

    def unregister(self, ptr):
        super().unregister(ptr)
        self._registered.discard(ptr)

    def close(self, timeout_s):
        with self._changed:
            native, self._native = self._native, None
            is_idle = self._changed.wait_for(lambda: self._in_flight == 0, timeout_s)
            if not is_idle:
                self._native = native
                super().close(0.0)
        if is_idle and native is not None:
            for ptr in self._registered:
                self._real.unregister(ptr)
            self._idle.append(self._real)


def connect(settings, *, segment_bytes=0, buffer_bytes=0, name):
    """`MooncakeClient.connect`, or an idle client if the store is `shared`."""
    sizes = {"segment_bytes": segment_bytes, "buffer_bytes": buffer_bytes}
    if segment_bytes or settings.master_server_address not in _IDLE:
        return MooncakeClient.connect(settings, name=name, **sizes)
    fields = ("tenant_id", "local_hostname", "metadata_server", "preferred_segment", "local_buffer_size", "is_direct")
    idle = _IDLE[settings.master_server_address][buffer_bytes, *(getattr(settings, field) for field in fields)]
    return _Lent(idle.pop() if idle else MooncakeClient.connect(settings, name=name, **sizes), idle, name)


@contextlib.contextmanager
def shared(store):
    """During the block, the clients of this store are used again. The store's master must stay."""
    _IDLE[store.master_address] = defaultdict(list)
    try:
        yield store
    finally:
        for clients in _IDLE.pop(store.master_address).values():
            for client in clients:
                client.close(5.0)

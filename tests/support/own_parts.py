"""A connector with its own store client, fence and scheduler side. It uses only what docs/api.md of the last release shows.

If it fails on today's code, change kvledger and not this file.
"""

import ctypes

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.fence import Fence

NOT_FOUND = -704
objects: dict[str, bytes] = {}
used: set[str] = set()
"""The parts that kvledger has called."""


class Client:
    """Does not inherit from `StoreClient`, and omits each method that has a default."""

    def __init__(self, settings, *, segment_bytes, buffer_bytes, name):
        used.add(f"client for {settings.master_server_address}")

    def exists(self, keys):
        return [int(key in objects) for key in keys]

    def put(self, keys, ptrs, sizes, *, keep=False):
        for key, addresses, lengths in zip(keys, ptrs, sizes, strict=True):
            objects.setdefault(key, b"".join(map(ctypes.string_at, addresses, lengths)))
        return [0] * len(keys)

    def get(self, keys, ptrs, sizes):
        return list(map(self._read, keys, ptrs, sizes))

    def get_parts(self, keys, ptrs, sizes, offsets):
        parts = zip(keys, ptrs, sizes, offsets, strict=True)
        return [self._read(key, [address], [length], offset) for key, address, length, offset in parts]

    def _read(self, key, addresses, lengths, offset=0):
        if key not in objects:
            return NOT_FOUND
        end = offset
        for address, length in zip(addresses, lengths, strict=True):
            segment = objects[key][end : end + length]
            ctypes.memmove(address, segment, len(segment))
            end += len(segment)
        return end - offset

    def remove(self, keys):
        return [NOT_FOUND if objects.pop(key, None) is None else 0 for key in keys]

    def remove_by_prefix(self, prefix, *, force=False):
        return len(self.remove([key for key in list(objects) if key.startswith(prefix)]))

    def register(self, ptr, size):
        pass

    def unregister(self, ptr):
        pass

    def health(self):
        return 0

    def close(self, timeout_s):
        pass


class Side(SchedulerSide):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        used.add("scheduler side")


def record_fence(device):
    used.add("fence")
    return Fence(None)


class Connector(MooncakeLedgerConnector):
    parts = Parts(connect_store=Client, record_fence=record_fence, scheduler_side=Side)

"""Store clients for an upgrade: they write to the new store, and read from the old store what the new store lacks.

Model: `spec/models/TwoStores.tla`.
"""

from collections.abc import Callable
from typing import Any

from kvledger.clock import real_time
from kvledger.faults import Faults
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import IN_OLD_STORE, Code, is_final, is_missing, is_store_down
from kvledger.mooncake.forwarding import ForwardingClient
from kvledger.mooncake.old_store import OldStore


class TwoStores(ForwardingClient):
    """The client of a rank. Thread-safe."""

    def __init__(self, new: StoreClient, old: OldStore, *, loads_store: bool = False) -> None:
        self.new = new
        self.old = old
        self.loads_store = loads_store
        """Whether loads put what they read from the old store (`worker/transfer/load/upgrade.py`)."""

    def count_faults_in(self, faults: Faults) -> None:
        self.new.count_faults_in(faults)
        self.old.count_faults_in(faults)

    def _reach(self) -> StoreClient:
        """`SkipsPut`: a rank asks before a put, so only the new store counts. The old store's tiers are unknown."""
        return self.new

    def can_probe(self) -> bool:
        return self.new.can_probe()

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        return self._read(lambda store: store.get, keys, ptrs, sizes)

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        return self._read(lambda store: store.get_parts, keys, ptrs, sizes, offsets)

    def _read(self, method: Callable[[StoreClient], Callable[..., list[int]]], *columns: list[Any]) -> list[int]:
        """`GetNew`, then `GetOld`. The first column has the keys."""
        codes = method(self.new)(*columns)
        # After a code that is not final, the first get may still write to the memory.
        missing = [i for i, code in enumerate(codes) if is_missing(code) and is_final(code)]
        if not missing:
            return codes
        rest = [[column[i] for i in missing] for column in columns]
        for i, code in zip(missing, self.old.read(rest[0], lambda store: method(store)(*rest)) or (), strict=False):
            # The breaker must not count a dead old master. But a code that is not final must lead to quarantine.
            if not (is_store_down(code) and is_final(code)):
                codes[i] = code
        return codes

    def remove(self, keys: list[str]) -> list[int]:
        """`Remove`. The old store comes first, so that no load brings the object back in between."""
        pairs = zip(self.old.remove(keys), self.new.remove(keys), strict=True)
        return [old if new == Code.OBJECT_NOT_FOUND else new for old, new in pairs]

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        """See StoreClient. Answers a code unless both stores have removed their objects."""
        (old,) = self.old.ask(lambda store: [store.remove_by_prefix(prefix, force=force)]) or [int(Code.RPC_FAIL)]
        new = self.new.remove_by_prefix(prefix, force=force)
        return old + new if min(old, new) >= 0 else min(old, new)

    def register(self, ptr: int, size: int) -> None:
        self.new.register(ptr, size)
        self.old.register(ptr, size)

    def unregister(self, ptr: int) -> None:
        self.new.unregister(ptr)
        self.old.unregister(ptr)

    def health(self) -> int:
        return self.new.health()

    def has_joined(self) -> bool:
        return self.new.has_joined()

    def close(self, timeout_s: float) -> None:
        deadline = real_time() + timeout_s
        self.new.close(timeout_s)
        self.old.close(max(0.0, deadline - real_time()))


class TwoStoreLookups(TwoStores):
    """The client of the lookups: an object that only the old store has gets the answer `IN_OLD_STORE`."""

    def exists(self, keys: list[str]) -> list[int]:
        return self._add_old(keys, self.new.exists(keys))

    def probe(self, keys: list[str]) -> list[int]:
        return self._add_old(keys, self.new.probe(keys))

    def _add_old(self, keys: list[str], answers: list[int]) -> list[int]:
        """`Lookup`. The old store always gets `exists`, because a master of 0.3.13 has no probes."""
        missing = [key for key, answer in zip(keys, answers, strict=True) if answer == 0]
        there = self.old.ask(lambda store: store.exists(missing)) if missing else None
        found = {key for key, answer in zip(missing, there or (), strict=False) if answer == 1}
        if not found:
            return answers
        return [IN_OLD_STORE if key in found else answer for key, answer in zip(keys, answers, strict=True)]

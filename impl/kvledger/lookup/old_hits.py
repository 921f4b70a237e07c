"""Kept for programs that import `OldHits`. kvledger itself uses `lookup/stored_again.py`."""

import threading
from collections.abc import Callable, Sequence

from kvledger.keys import KeySpace, mark, parse_key
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol.known import KnownHashes

CAPACITY = 1 << 20
"""Blocks between their lookup and their load. A forgotten block moves with its next hit."""


class OldHits:
    """Any thread may call `found`. The scheduler's thread calls `loaded`."""

    def __init__(self, keys: KeySpace, meter: Meter, clock: Callable[[], float]) -> None:
        self._marked = keys.group is None
        self._meter = meter
        del clock
        self._lock = threading.Lock()
        self._names = KnownHashes(CAPACITY)

    def found(self, keys: list[str]) -> None:
        """Only the old store has these objects."""
        names = [key.block_hash + (mark(key.group) if self._marked else b"") for key in map(parse_key, keys)]
        with self._lock:
            self._names.add(names)

    def loaded(self, names: Sequence[bytes]) -> list[bytes]:
        """Of these loaded blocks, the blocks that the new store still lacks."""
        with self._lock:
            old = [name for name in names if name in self._names]
            self._names.discard(old)
        self._meter.add(metrics.UPGRADE_BLOCKS, len(old), "old")
        self._meter.add(metrics.UPGRADE_BLOCKS, len(names) - len(old), "new")
        return old

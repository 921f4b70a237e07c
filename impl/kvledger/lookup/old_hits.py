"""Remembers the blocks that lookups found in the old store of an upgrade, and tells the operator how many are still loaded."""

import logging
import threading
from collections.abc import Callable, Sequence

from kvledger.keys import KeySpace, mark, parse_key
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol.known import KnownHashes

logger = logging.getLogger(__name__)

CAPACITY = 1 << 20
"""Blocks between their lookup and their load. A forgotten block moves with its next hit."""
LOG_EVERY_S = 60.0


class OldHits:
    """Any thread may call `found`. The scheduler's thread calls `loaded`."""

    def __init__(self, keys: KeySpace, meter: Meter, clock: Callable[[], float]) -> None:
        self._marked = keys.group is None
        self._meter = meter
        self._clock = clock
        self._lock = threading.Lock()
        self._names = KnownHashes(CAPACITY)
        self._since = clock()
        self._from_old = self._total = 0

    def found(self, keys: list[str]) -> None:
        """Only the old store has these objects."""
        names = [key.block_hash + (mark(key.group) if self._marked else b"") for key in map(parse_key, keys)]
        with self._lock:
            self._names.add(names)

    def loaded(self, names: Sequence[bytes]) -> list[bytes]:
        """`StoresAgain` of the model `TwoStores`: of these loaded blocks, the blocks that the new store still lacks."""
        with self._lock:
            old = [name for name in names if name in self._names]
            self._names.discard(old)
        self._meter.add(metrics.UPGRADE_BLOCKS, len(old), "old")
        self._meter.add(metrics.UPGRADE_BLOCKS, len(names) - len(old), "new")
        self._from_old += len(old)
        self._total += len(names)
        now = self._clock()
        if now - self._since >= LOG_EVERY_S:
            logger.info(
                "kvledger: store upgrade: %d of %d loaded blocks came from the old store in the last %.0f s",
                self._from_old, self._total, now - self._since,
            )  # fmt: skip
            self._since, self._from_old, self._total = now, 0, 0
        return old

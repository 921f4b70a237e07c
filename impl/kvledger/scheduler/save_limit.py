"""Stops the save of a prompt that is larger than the store.

The master evicts the oldest objects first. So the end of such a prompt would evict its beginning, and nothing would hit.
"""

import logging
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from statistics import fmean
from typing import TYPE_CHECKING

from kvledger.local_store.master import EVICTION_RATIO, WATERMARK
from kvledger.mooncake.master_metrics import Space
from kvledger.observe import metrics
from kvledger.runtime.work_queue import WorkQueue
from kvledger.scheduler.context import Context

if TYPE_CHECKING:
    from vllm.v1.request import Request

logger = logging.getLogger(__name__)

LEFT_AFTER_EVICTION = WATERMARK - EVICTION_RATIO
"""The share of the memory that the youngest objects always keep. Mooncake's default flags leave a little more.

Rounding does not lower this, because it fills the memory only above the watermark (contract S-21)."""
REASON = "larger_than_store"


class SaveLimit:
    """Knows how many leading tokens of a request fit into the store. `Saves` saves no more than these `tokens`.

    A `memory_bytes` of 0 means that there is no limit.
    """

    has_work = False  # its own thread asks the master

    def __init__(self, context: Context, memory_bytes: float, read_space: Callable[[], Space | None]) -> None:
        self._plan = context.plan
        self._meter = context.meter
        self._read_space = read_space
        self._contained = context.faults.contained("reading the store's size")
        self._readings = WorkQueue[None]("store-size", lambda _: self._read(), self._contained, limit=1)
        self._memory_bytes = memory_bytes
        self._is_lifted = False
        self._plain_bytes = replace(self._plan, packs=False).stored_bytes
        self._block_bytes: float = self._plain_bytes
        self._packed_shares: dict[int, float] = {}
        self._has_warned = False

    @property
    def tokens(self) -> int:
        """The limit. It is lifted while the master does not tell its size."""
        return sys.maxsize if self._is_lifted else self._last_known

    @property
    def _last_known(self) -> int:
        if not self._memory_bytes:
            return sys.maxsize
        return self._plan.end(int(LEFT_AFTER_EVICTION * self._memory_bytes / self._block_bytes))

    def hear(self, packed_shares: Iterable[tuple[int, float]]) -> None:
        """Blocks count as plain until ranks have measured them, because a few blocks too many would cost the whole prompt."""
        for rank, share in packed_shares:
            self._packed_shares[rank] = share
            self._block_bytes = self._plain_bytes * fmean(self._packed_shares.values())

    def arrived(self, request: "Request") -> None:
        """The store may have grown, so each request above the limit lets a thread ask the master again."""
        if request.num_tokens > self._last_known:
            with self._contained:
                self._readings.put(None)

    def _read(self) -> None:
        space = self._read_space()
        has_size = space is not None and "disk" not in space.used  # Mooncake's SSD tier takes what the memory loses
        if space is not None and has_size:
            self._memory_bytes = space.capacity["memory"]
        self._is_lifted = not has_size

    def count_skipped(self, wanted_tokens: int) -> None:
        """A request has ended. Without the limit, it would have saved so many tokens."""
        limit = self.tokens
        skipped = self._plan.count(wanted_tokens) - self._plan.count(limit)
        if skipped <= 0:
            return
        self._meter.add(metrics.DECLINED, skipped, REASON)
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "kvledger: a request of %d tokens is larger than the store, so only its first %d tokens are saved; "
                "give the store more memory (global_segment_size) or a disk (disk_dir)",
                wanted_tokens,
                limit,
            )

    def close(self) -> None:
        self._readings.close()

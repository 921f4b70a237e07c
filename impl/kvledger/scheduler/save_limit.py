"""Stops the save of a prompt that is larger than the store.

The master evicts the oldest objects first. So the end of such a prompt would evict its beginning, and nothing would hit.
"""

import logging
import sys
from collections.abc import Callable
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
        self._last_known = self._tokens_in(memory_bytes) if memory_bytes else sys.maxsize
        self.tokens = self._last_known
        """The limit. It is lifted while the master does not tell its size."""
        self._has_warned = False

    def _tokens_in(self, memory_bytes: float) -> int:
        return self._plan.end(int(LEFT_AFTER_EVICTION * memory_bytes / self._plan.stored_bytes))

    def arrived(self, request: "Request") -> None:
        """The store may have grown, so each request above the limit lets a thread ask the master again."""
        if request.num_tokens > self._last_known:
            with self._contained:
                self._readings.put(None)

    def _read(self) -> None:
        space = self._read_space()
        if space is None or "disk" in space.used:  # Mooncake's SSD tier takes what the memory loses
            self.tokens = sys.maxsize
        else:
            self.tokens = self._last_known = self._tokens_in(space.capacity["memory"])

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

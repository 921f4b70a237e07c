"""The threads of a rank with direct transfers: one for saves, and two for loads (over TCP one). Each runs whole jobs."""

from collections.abc import Callable

from kvledger.errors import ConfigError
from kvledger.protocol import Kind
from kvledger.settings.config import Settings
from kvledger.worker.fence import Fence
from kvledger.worker.memory.budget import Budget
from kvledger.worker.memory.gpudirect import choose_flush
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.load.loads import DirectLoad
from kvledger.worker.transfer.save.direct import DirectSave
from kvledger.worker.transfer.threads.base import (
    LOAD_THREADS,
    TCP_QUEUE,
    TransferThreads,
    load_thread_name,
    ranges_in_flight,
)

TRAILER_AREA_BYTES = 4 << 20
"""Host memory of each thread for trailers. It is enough for hundreds of calls in quarantine."""


class DirectThreads(TransferThreads):
    def __init__(
        self, settings: Settings, budget: Budget, context: RankContext, fence_of: Callable[[int], Fence]
    ) -> None:
        super().__init__(settings, context, fence_of)
        self._budget = budget
        self._registered: set[int] = set()
        flush = choose_flush(context.objects.device, settings.protocol)
        self.register_blocks()
        self.save = save = DirectSave(context, self._trailers())
        # Over TCP a second thread would only share Mooncake's one queue of address ranges.
        count = 1 if settings.protocol == "tcp" else LOAD_THREADS
        self.loads = [DirectLoad(context, self._trailers(), flush) for _ in range(count)]
        self.stages = {
            Kind.STORE: [[self._job_thread("store", Kind.STORE, save.run)]],
            Kind.LOAD: [
                [self._job_thread(load_thread_name(n), Kind.LOAD, load.run) for n, load in enumerate(self.loads)]
            ],
        }

    def _trailers(self) -> StagingArea:
        size = self._context.objects.checksum.trailer_bytes
        segments = max(layout.segments_per_object for layout in self.layouts.values())
        area = StagingArea(
            total_bytes=TRAILER_AREA_BYTES,
            batch_bytes=objects_per_call(
                self._settings, self._budget, segments, self._context.objects.largest.object_bytes, bool(size)
            )
            * (size or 1),
            object_bytes=size or 1,
            pin_memory=False,
            quarantine_s=self._settings.quarantine_s,
            clock=self._context.clock,
        )
        area.register(self._context.store.calls.client.register)
        return area

    def register_blocks(self) -> None:
        for address, size in {region for layout in self.layouts.values() for region in layout.regions()}:
            if address not in self._registered:
                self._context.store.calls.client.register(address, size)
                self._registered.add(address)

    def unregister_blocks(self) -> None:
        while self._registered:
            self._context.store.calls.client.unregister(self._registered.pop())

    def _report_lost(self, job_id: int, bad: tuple[int, ...]) -> None:
        self._context.ledger.quarantine(job_id, bad)


def objects_per_call(settings: Settings, budget: Budget, segments: int, size: int, trailer: bool = False) -> int:
    """How many objects of so many segments and bytes go into one call. A save and a load together stay below the limits.

    Mooncake's TCP transport hangs when its queue of segments is full. Other transports have no such queue, but Mooncake holds
    Python's interpreter lock while it reads the list of segments.

    Raises:
        ConfigError: a single object is too much.
    """
    room = min(settings.max_segments_in_flight // len(Kind), TCP_QUEUE)
    most = min(budget.batch_bytes // size, max(1, ranges_in_flight(settings) // len(Kind) // (segments + trailer)))
    if most < 1 or (settings.protocol == "tcp" and segments > room):
        raise ConfigError(
            field="transfer_mode",
            value="direct",
            remedy=f"one block is {segments} segments of {size} bytes together, "
            "more than max_segments_in_flight / 2 or max_batch_bytes allow; use transfer_mode staged",
        )
    return most

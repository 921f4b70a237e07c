"""The thread that renews the leases of long prompts for `store_order.py`. Nothing waits for it."""

import math
import threading
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kvledger.clock import real_clock, real_time
from kvledger.observe import metrics
from kvledger.scheduler.context import Context
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.retention.leases import KEYS_PER_CALL
from kvledger.times import RENEW_S
from kvledger.work_queue import WorkQueue

GATHER_S = 0.5
"""The prompts that finish within this time are renewed together. So a popular prefix is renewed once, and after its recheck."""
LONGEST_HOLD_S = 600.0
"""An engine that is paused in the middle of a prompt shall not keep the store full."""


class Segment(NamedTuple):
    epoch: str
    names: tuple[bytes, ...]


class Renewals:
    def __init__(self, context: Context, lookups: LookupService) -> None:
        self._context = context
        self._lookups = lookups
        self._clock = real_clock(context.clock)
        self._lock = threading.Lock()
        self._held: dict[object, tuple[Sequence[Segment], float]] = {}
        """The prompts that are being saved, each with the end of its hold."""
        self._held_due_at = math.inf
        self._urgent: set[Segment] = set()
        self._finished: dict[Segment, None] = {}
        """In the order of their renewal."""
        self._finished_due_at = math.inf
        self._fresh: set[Segment] = set()
        """Segments that were urgent since the last renewal of finished prompts."""
        guard = context.faults.contained("the renewal of long prompts")
        self._rounds = WorkQueue[None]("renewals", lambda _: self._round(), guard, limit=1)

    # -- the scheduler's thread ------------------------------------------------

    def hold(self, prompt: object, segments: Sequence[Segment], stored: int) -> None:
        """Keep leases on the segments until `finish`. The first `stored` segments may be about to be evicted."""
        now = self._clock()
        with self._lock:
            self._held[prompt] = segments, now + LONGEST_HOLD_S
            self._held_due_at = min(self._held_due_at, now + RENEW_S)
            self._urgent |= set(segments[:stored]) - self._fresh
            self._fresh |= self._urgent
        self._rounds.put(None)

    def finish(self, prompt: object, segments: Sequence[Segment]) -> None:
        """Renew the segments a last time, so that the first segment is evicted last."""
        with self._lock:
            self._held.pop(prompt, None)
            for segment in reversed(segments):
                self._finished.pop(segment, None)
                self._finished[segment] = None
            self._finished_due_at = min(self._finished_due_at, self._clock() + GATHER_S)
        self._rounds.put(None)

    def flush(self, timeout_s: float) -> bool:
        """Renew the finished prompts now. False if that has taken too long."""
        with self._lock:
            if self._finished:
                self._finished_due_at = -math.inf
                self._rounds.put(None)
        return self._rounds.wait(timeout_s)

    def close(self, timeout_s: float) -> None:
        """An engine inside a program may end before it has heard of its last saves."""
        for prompt, (segments, _) in list(self._held.items()):
            self.finish(prompt, segments)
        self.flush(min(timeout_s, GATHER_S))
        self._rounds.close()

    # -- the renewals' thread --------------------------------------------------

    def _round(self) -> None:
        together, in_order = self._take_due()
        for segments in (together, *([segment] for segment in in_order)):
            if not self._lease(segments):
                return  # a dead master would hold each further call for seconds

    def _take_due(self) -> tuple[Collection[Segment], Collection[Segment]]:
        now = self._clock()
        in_order: Collection[Segment] = ()
        with self._lock:
            together, self._urgent = self._urgent, set()
            if now >= self._held_due_at:
                together.update(one for segments, until in self._held.values() if now < until for one in segments)
                self._held_due_at = now + RENEW_S
            if not self._held:
                self._held_due_at = math.inf
            if now >= self._finished_due_at:
                in_order, self._finished = self._finished, {}
                self._finished_due_at = math.inf
                self._fresh.clear()
            self._rounds.due_at = real_time() + min(self._held_due_at, self._finished_due_at) - now
        return together, in_order

    def _lease(self, segments: Iterable[Segment]) -> bool:
        """False if the master does not answer. The lookups report that."""
        context = self._context
        keys: list[str] = []
        for segment in segments:
            for shard in range(context.plan.num_shards):
                keys += context.keys.object_keys(shard=shard, names=segment.names, epoch=segment.epoch)
        for first in range(0, len(keys), KEYS_PER_CALL):
            if self._rounds.is_closed or not self._lookups.memory_answers:
                return False
            context.meter.add(metrics.LEASE_CALLS, 1, metrics.SCHEDULER)
            try:
                answers = self._lookups.client.exists(keys[first : first + KEYS_PER_CALL])
            except Exception as error:  # noqa: BLE001 - a lease is only a hint
                context.faults.raised("exists", error)
                return False
            if min(answers) < 0:
                return False
        return True

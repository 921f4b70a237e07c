"""The thread that renews the leases of long prompts for `store_order.py`. Nothing waits for it."""

import math
import threading
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from kvledger.clock import real_clock, real_time
from kvledger.observe import metrics
from kvledger.scheduler.context import Context
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.retention.leases import KEYS_PER_CALL
from kvledger.times import LEASE_S, RENEW_S
from kvledger.work_queue import WorkQueue

GATHER_S = 1.0
"""The prompts that finish within this time are renewed together. So a popular prefix is renewed once, and after its recheck."""
MOST_WAITING = 64
"""Above this number, the oldest prompts are not renewed."""
LONGEST_HOLD_S = 600.0
"""An engine that is paused in the middle of a prompt shall not keep the store full."""


@dataclass(frozen=True, slots=True)
class Segment:
    """Hashes chain, so the last name stands for all `names`."""

    epoch: str
    last: bytes
    names: Sequence[bytes] = field(compare=False)


Segments = tuple[Segment, ...]
"""Of one prompt, from its beginning."""


class Recent:
    """The segments that were added within the time of a lease."""

    def __init__(self) -> None:
        self._times: OrderedDict[bytes, float] = OrderedDict()

    def add(self, segments: Iterable[Segment], now: float) -> None:
        for segment in segments:
            self._times[segment.last] = now
            self._times.move_to_end(segment.last)

    def older_than(self, moment: float, segments: Segments) -> list[Segment]:
        return [segment for segment in segments if self._times.get(segment.last, -math.inf) < moment]

    def count_beside(self, own: Segments, now: float) -> int:
        while self._times and next(iter(self._times.values())) <= now - LEASE_S:
            self._times.popitem(last=False)
        return len(self._times) - sum(segment.last in self._times for segment in own)


class Renewals:
    """A finished prompt waits while other prompts have leases on more than `most_leased` segments."""

    def __init__(self, context: Context, lookups: LookupService, most_leased: float) -> None:
        self._context = context
        self._lookups = lookups
        self._most_leased = most_leased
        self._clock = real_clock(context.clock)
        self._lock = threading.Lock()
        self._leased = Recent()
        self._urgent: set[Segment] = set()
        self._held: dict[object, tuple[Segments, float]] = {}
        """Each with the end of its hold."""
        self._finished: dict[Segments, None] = {}
        """The oldest first."""
        self._finished_due_at = math.inf
        guard = context.faults.contained("the renewal of long prompts")
        self._rounds = WorkQueue[None]("renewals", lambda _: self._round(), guard, limit=1)

    # -- the scheduler's thread ------------------------------------------------

    def leased_beside(self, segments: Segments) -> int:
        with self._lock:
            return self._leased.count_beside(segments, self._clock())

    def lease_now(self, segments: Segments) -> None:
        """A save builds on these segments, which may be the oldest in the store."""
        with self._lock:
            self._urge(segments, self._clock())
            if self._urgent:
                self._rounds.put(None)

    def _urge(self, segments: Segments, now: float) -> None:
        due = self._leased.older_than(now - RENEW_S, segments)
        self._leased.add(due, now)
        self._urgent.update(due)

    def hold(self, prompt: object, segments: Segments) -> None:
        """The ranks lease these segments as they put them. Renew those leases until `finish`."""
        now = self._clock()
        with self._lock:
            self._held[prompt] = segments, now + LONGEST_HOLD_S
            self._leased.add(segments, now)
        self._rounds.put(None)

    def finish(self, prompt: object, segments: Segments) -> None:
        """Renew the segments one by one, so that the first segment is evicted last."""
        with self._lock:
            self._held.pop(prompt, None)
            self._finished.pop(segments, None)
            self._finished[segments] = None
            if len(self._finished) > MOST_WAITING:
                del self._finished[next(iter(self._finished))]
            self._finished_due_at = min(self._finished_due_at, self._clock() + GATHER_S)
        self._rounds.put(None)

    def drop_waiting(self) -> None:
        """Only the prompts that already have leases are still renewed."""
        with self._lock:
            self._finished = dict.fromkeys(filter(self._is_leased, self._finished))

    def _is_leased(self, segments: Segments) -> bool:
        return not self._leased.older_than(self._clock() - LEASE_S, segments)

    def flush(self, timeout_s: float) -> bool:
        """Make the next round now. False if that has taken too long."""
        with self._lock:
            if self._finished or self._held:
                self._finished_due_at = -math.inf
                self._rounds.put(None)
        return self._rounds.wait(timeout_s)

    def close(self, timeout_s: float) -> None:
        self.flush(min(timeout_s, GATHER_S) / 2)
        self._rounds.close()

    # -- the renewals' thread --------------------------------------------------

    def _round(self) -> None:
        with self._lock:
            now = self._clock()
            for segments, until in self._held.values():
                if now < until:
                    self._urge(segments, now)
            together, self._urgent = self._urgent, set()
            one_by_one = self._take_finished(now) if now >= self._finished_due_at else []
            wait_s = min(GATHER_S if self._held else math.inf, self._finished_due_at - now)
        self._rounds.due_at = real_time() + wait_s
        for of_call in (together, *([segment] for segment in one_by_one)):
            if not self._lease(of_call):
                return  # a dead master would hold each further call for seconds

    def _take_finished(self, now: float) -> list[Segment]:
        """In the order of their renewal. A segment that several prompts share comes once, with the newest prompt."""
        taken = []
        for segments in list(self._finished):
            if self._is_leased(segments) or self._leased.count_beside(segments, now) <= self._most_leased:
                del self._finished[segments]
                self._leased.add(segments, now)
                taken.append(segments)
        self._finished_due_at = now + GATHER_S if self._finished else math.inf
        newest_first = dict.fromkeys(segment for segments in reversed(taken) for segment in segments)
        return list(reversed(newest_first))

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

"""Lets the store's memory evict a long prompt from its end, because a block is useless without the blocks before it.

The master evicts objects in the order in which their leases ended. A put gives a lease that ends at once, so a prompt's
beginning would go first. `exists` gives a lease of 10 s, but takes the keys of one call in a random order. Therefore:

- While a long prompt is saved, its stored blocks have leases. A full store then refuses the prompt's end.
- Afterwards, one call for each *segment* renews the prompt from its end to its beginning.

A segment is about as large as one eviction. A shorter prompt is mostly evicted as a whole, and costs no call.
"""

import math
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from kvledger.clock import real_clock
from kvledger.protocol import Emission, Job
from kvledger.scheduler.context import Context
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.renewals import Renewals, Segment
from kvledger.scheduler.request_state import Admission
from kvledger.times import LEASE_S

SEGMENTS = 32
"""Of the whole store."""
MOST_SEGMENTS = 48
"""Of one prompt. A store with compression holds more than `SEGMENTS`."""
LEAST_SEGMENT_TOKENS = 256


@dataclass(slots=True, eq=False)
class _Prompt:
    blocks: int
    segments: Sequence[Segment]
    open_jobs: int = 0
    is_held: bool = False
    is_offered: bool = False
    """Whether its admission has offered all its blocks, or has ended."""


class StoreOrder:
    """`store_blocks` is about the size of the store's memory. Only the scheduler's thread calls this."""

    def __init__(self, context: Context, lookups: LookupService, store_blocks: int) -> None:
        self._context = context
        self._clock = real_clock(context.clock)
        self._segment_blocks = max(store_blocks // SEGMENTS, context.plan.begun(LEAST_SEGMENT_TOKENS))
        self._room = store_blocks / self._segment_blocks
        self.renewals = Renewals(context, lookups)
        self._prompts: dict[Admission, _Prompt | None] = {}
        """None for a prompt that gets no leases."""
        self._jobs: dict[int, _Prompt] = {}
        # The times of the segments of the last 10 s, by their last names:
        self._wanted: OrderedDict[bytes, float] = OrderedDict()
        self._leased: OrderedDict[bytes, float] = OrderedDict()

    def follow(self, admission: Admission, emission: Emission, limit: int) -> bool:
        """The admission has offered its blocks, of which it may store `limit`. Returns `Job.leases` for the emitted job."""
        if limit < self._segment_blocks:
            return False
        if admission not in self._prompts:
            self._prompts[admission] = self._begin(admission, limit)
        prompt = self._prompts[admission]
        if prompt is None or prompt.is_offered:
            return False
        if emission.job is not None:
            self._add_job(prompt, emission.job, emission.indices[0])
        frontier, _ = self._context.ledger.progress(admission.request_id)
        prompt.is_offered = emission.through or frontier >= prompt.blocks
        self._end_if_done(prompt)
        return emission.job is not None and emission.indices[0] < len(prompt.segments) * self._segment_blocks

    def _begin(self, admission: Admission, limit: int) -> _Prompt | None:
        size, epoch = self._segment_blocks, self._context.ledger.epoch
        names = self._context.names.of(admission.request) or ()
        blocks = min(limit, len(names))
        ends = range(size, blocks + 1, size)[:MOST_SEGMENTS]
        if not ends or not self._may_lease([names[end - 1] for end in ends]):
            return None
        return _Prompt(blocks, [Segment(epoch, tuple(names[end - size : end])) for end in ends])

    def _may_lease(self, ends: Sequence[bytes]) -> bool:
        """No call ends a lease. If long prompts come faster than leases end, their leases would shut all saves out."""
        now = self._clock()
        wanted, leased = (_count_others(times, ends, now) for times in (self._wanted, self._leased))
        would_evict_itself = leased + len(ends) > self._room
        may_lease = wanted <= self._room * (1.5 if would_evict_itself else 0.5)
        for times in (self._wanted, self._leased) if may_lease else (self._wanted,):
            for end in ends:
                times[end] = now
                times.move_to_end(end)
        return may_lease

    def _add_job(self, prompt: _Prompt, job: Job, first: int) -> None:
        if not prompt.is_held:
            prompt.is_held = True
            self.renewals.hold(prompt, prompt.segments, stored=math.ceil(first / self._segment_blocks))
        prompt.open_jobs += 1
        self._jobs[job.job_id] = prompt

    def ended(self, admission: Admission) -> None:
        prompt = self._prompts.pop(admission, None)
        if prompt is not None and not prompt.is_offered:
            prompt.is_offered = True
            self._end_if_done(prompt)

    def settled(self, job: Job) -> None:
        if (prompt := self._jobs.pop(job.job_id, None)) is not None:
            prompt.open_jobs -= 1
            self._end_if_done(prompt)

    def _end_if_done(self, prompt: _Prompt) -> None:
        if prompt.is_offered and not prompt.open_jobs:
            self.renewals.finish(prompt, prompt.segments)


def _count_others(times: OrderedDict[bytes, float], own: Sequence[bytes], now: float) -> int:
    while times and next(iter(times.values())) <= now - LEASE_S:
        times.popitem(last=False)
    return len(times) - sum(end in times for end in own)

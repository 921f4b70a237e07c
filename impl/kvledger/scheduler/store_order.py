"""Lets the store's memory evict a long prompt from its end, because a block is useless without the blocks before it.

The master evicts objects in the order in which their leases ended. A put gives a lease that ends at once, so a prompt's
beginning would go first. `exists` gives a lease of 10 s, but takes the keys of one call in a random order. Therefore:

- After its save or its hit, one call for each *segment* renews the prompt from its end to its beginning. A segment is about
  as large as one eviction. A shorter prompt is mostly evicted as a whole, and costs no call.
- A prompt that could evict itself is *held*: its blocks have leases during its save. A full store then refuses its end.

No call ends a lease. So if long prompts overrun the store within 10 s, they get none, and the newest prompts still find room.
"""

import math
from dataclasses import dataclass

from kvledger.clock import real_clock
from kvledger.protocol import Emission, Job
from kvledger.scheduler.context import Context
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.renewals import Recent, Renewals, Segment, Segments
from kvledger.scheduler.request_state import Admission

SEGMENTS = 32
"""Of the whole store."""
MOST_SEGMENTS = 48
"""Of one prompt. A store with compression holds more than `SEGMENTS`."""
LEAST_SEGMENT_TOKENS = 256


@dataclass(slots=True, eq=False)
class _Prompt:
    blocks: int
    segments: Segments
    is_held: bool
    has_job: bool = False
    open_jobs: int = 0
    is_offered: bool = False
    """Whether its admission has offered all its blocks, or has ended."""


class StoreOrder:
    """`store_blocks` is about the size of the store's memory. Only the scheduler's thread calls this."""

    def __init__(self, context: Context, lookups: LookupService, store_blocks: int) -> None:
        self._context = context
        self._clock = real_clock(context.clock)
        self._segment_blocks = max(store_blocks // SEGMENTS, context.plan.begun(LEAST_SEGMENT_TOKENS))
        self._room = store_blocks / self._segment_blocks
        self.renewals = Renewals(context, lookups, most_leased=self._room / 2)
        self._prompts: dict[Admission, _Prompt | None] = {}
        """None for a prompt that gets no leases."""
        self._jobs: dict[int, _Prompt] = {}
        self._used = Recent()
        self._contained = context.faults.contained("the renewal of long prompts")

    def follow(self, admission: Admission, emission: Emission, limit: int) -> bool:
        """The admission has offered its blocks, of which it may store `limit`. Returns `Job.leases` for the emitted job."""
        if limit >= self._segment_blocks:
            with self._contained:
                return self._follow(admission, emission, limit)
        return False

    def _follow(self, admission: Admission, emission: Emission, limit: int) -> bool:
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
        return prompt.is_held

    def _begin(self, admission: Admission, limit: int) -> _Prompt | None:
        size, epoch = self._segment_blocks, self._context.ledger.epoch
        names = self._context.names.of(admission.request) or ()
        blocks = min(limit, len(names))
        ends = range(size, blocks + 1, size)[:MOST_SEGMENTS]
        segments = tuple(Segment(epoch, names[end - 1], names[end - size : end]) for end in ends)
        self._used.add(segments, self._clock())
        if self._is_overrun(segments):
            self.renewals.drop_waiting()
            return None
        # Hits and other engines have leases, too. So only half of the rest is taken to be free.
        is_held = len(segments) > (self._room - self.renewals.leased_beside(segments)) / 2
        return _Prompt(blocks, segments, is_held) if segments else None

    def _is_overrun(self, segments: Segments) -> bool:
        return self._used.count_beside(segments, self._clock()) > self._room

    def _add_job(self, prompt: _Prompt, job: Job, first: int) -> None:
        if not prompt.has_job:
            prompt.has_job = True
            self.renewals.lease_now(prompt.segments[: math.ceil(first / self._segment_blocks)])
            if prompt.is_held:
                self.renewals.hold(prompt, prompt.segments)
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
        if prompt.is_offered and not prompt.open_jobs and (prompt.is_held or not self._is_overrun(prompt.segments)):
            with self._contained:
                self.renewals.finish(prompt, prompt.segments)

    def close(self, timeout_s: float) -> None:
        """An engine inside a program may end before it has heard of its last saves."""
        with self._contained:
            for prompt in dict.fromkeys(self._jobs.values()):
                self.renewals.finish(prompt, prompt.segments)
            self.renewals.close(timeout_s)

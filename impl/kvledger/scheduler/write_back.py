"""`write_policy: write_back` saves a block when it enters the margin (`margin.py`), shortly before vLLM evicts it.

Such a save is an ordinary job, with pins and a verdict. But its pins take free blocks away from vLLM. So it pins only blocks
that no known request needs, and it is cancelled when that changes. Spec: the model `WriteBack`.

A copy without a pin would delay no request, but vLLM could reuse the block while a rank reads it.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from kvledger.margin import LEAST_SHARE, faded, margin
from kvledger.mooncake.client import StoreClient
from kvledger.observe import metrics
from kvledger.protocol import Job, Released, Settled
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.context import Context
from kvledger.scheduler.deferred import DeferredSaves, Origin
from kvledger.scheduler.forgotten import ForgetWatch
from kvledger.scheduler.handovers import is_disaggregated
from kvledger.scheduler.placement_hints import Home
from kvledger.scheduler.request_state import Admission
from kvledger.vllm_glue.free_queue import FreeQueue

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


JOBS_PER_CACHE = 64
"""The store evicts in the order of the jobs, and a running job cannot be cancelled. So a job is small."""


class _Demand(NamedTuple):
    """How many free blocks the known requests will take. Write-back must not pin these blocks."""

    surely: int
    """What the running requests take before a new pin would end.

    If this is one block too low, vLLM evicts the block behind the pins unsaved, and no hit reaches the pinned blocks.
    """
    soon: int
    """The same with waiting requests and a new block for each answer, although a request may hit or keep waiting."""
    reserved: int
    """No pin may take these. vLLM admits a waiting request only if all prompts fit."""
    in_all: int


class WriteBack:
    """Defers the saves of running requests, and makes their jobs shortly before vLLM evicts the blocks.

    The store then need not hold a second copy of the whole local prefix cache. `requests` are all that vLLM has, the
    oldest first. `wake` makes the next step look for work. Through `client`, it learns of forgotten customers.
    """

    has_work = False  # it calls `wake` when the margin has to move on

    def __init__(
        self,
        context: Context,
        requests: Collection["Request"],
        admissions: Admissions,
        wake: Callable[[], None],
        client: StoreClient | None,
    ) -> None:
        self._client = client
        self._forget_watch: ForgetWatch | None = None
        self._context = context
        self._requests = requests
        self._admissions = admissions
        self._wake = wake
        self._cache = context.plan.num_blocks
        self._job_blocks = max(2, self._cache // JOBS_PER_CACHE)
        self.queue = FreeQueue(self._allocated)
        self.deferred = DeferredSaves(context.blocks, context.confirmed.marks)
        self.has_room = True
        """False if vLLM would reuse a freed block before a save could copy it. Running requests then save at once."""
        self._demand = _Demand(0, 0, 0, 0)
        self._newly_allocated = 0
        self._largest_load = 0.0
        self._open: set[int] = set()
        self._pinning: dict[int, tuple[Job, int]] = {}
        """By id: each job that has pins, and the number of its step."""

    # -- defer a save ------------------------------------------------------

    def may_defer(self, admission: Admission) -> bool:
        """False if somebody depends on the request's save, or if vLLM may rewrite the request's blocks."""
        request = admission.request
        is_kept = admission.state.kept_prefix is not None or self._context.options.of(request).keep
        # A cached block has one note. Other requests hit the same block, and save it under a name without this label.
        has_other_names = self._context.labels.of(request).in_memory
        return not (is_disaggregated(request) or is_kept or has_other_names or request.resumable)

    def defer(
        self,
        admission: Admission,
        table: Sequence[int],
        names: Sequence[bytes],
        stop: int,
        home_at: Callable[[int], Home],
    ) -> None:
        """Note the request's blocks before the index `stop`. `home_at` places a save that begins at an index."""
        first, admission.deferred = admission.deferred, stop
        block_ids, names = table[first:stop], names[first:stop]
        new = [at for at, block_id in enumerate(block_ids) if self.deferred.lacks(block_id, names[at])]
        if not new:
            return
        indices, new_names = [first + at for at in new], [names[at] for at in new]
        if admission.origin is None:
            home = Home()
            with self._context.faults.contained("placing a save"):
                home = home_at(indices[0])
            # The store may not have the block before this one yet, so `beside` alone would scatter a conversation.
            if home.beside and (earlier := self.deferred.origin(table[indices[0] - 1])):
                home = earlier.home
            label = self._context.labels.of(admission.request)
            admission.origin = Origin(self._context.confirmed.writer_of(admission.request), home, label)
            if label.customer and self._client is not None and self._forget_watch is None:
                self._forget_watch = ForgetWatch(
                    self._client, self._context.keys, self.deferred.origins, self._context.faults
                )
        for at in new:
            self.deferred.note(block_ids[at], names[at], admission.origin)
        # Rechecks would keep copies of these blocks in the store while vLLM still has them.
        self._context.ledger.forget_known(new_names)
        self._context.observer.defer(admission.request, indices, new_names, admission.origin.events)

    def forget(self) -> None:
        """Drop all deferred saves, because the keys have changed or the cached blocks have lost their content."""
        self._count(self.deferred.clear(), "cleared")

    def _allocated(self, block_ids: Sequence[int]) -> None:
        self._count(self.deferred.drop(block_ids), "lost")
        self._newly_allocated += len(block_ids)
        if self._newly_allocated >= self._job_blocks:
            self._wake()

    # -- plan a step -------------------------------------------------------

    def begin_step(self, output: "SchedulerOutput") -> list[int]:
        """Call this in each step that is not quiet. Returns the jobs to cancel, because their pins are in vLLM's way."""
        self._demand = demand = self._find_demand(output.num_scheduled_tokens)
        allocated, self._newly_allocated = self._newly_allocated, 0
        # The first steps of a long prefill come as suddenly as a load.
        self._largest_load = max(faded(self._largest_load, allocated, self._cache), allocated + demand.soon)
        spare, pinned = self._spare(), self._pinned()
        left = self.queue.pool.get_num_free_blocks() + pinned - demand.in_all
        self.has_room = left >= LEAST_SHARE * self._cache
        is_overtaken = allocated and len(self.queue.front) <= pinned
        if spare >= 0 and not is_overtaken:
            return []
        # The ranks would count the cancellation of a job that awaits its verdict as a refusal.
        judged = self._context.confirmed.marks.last_step - self._context.engine.facts.steps_in_flight
        return [job.job_id for job, step in self._pinning.values() if step <= judged]

    def _find_demand(self, scheduled: dict[str, int]) -> _Demand:
        plan, facts = self._context.plan, self._context.engine.facts
        # A save waits for its step's output, and its report for a later step's output.
        pin_steps = 2 * facts.steps_in_flight
        during_pin = pin_steps * facts.step_tokens
        prefills = waiting = at_block_end = 0
        for request_id, admission in self._admissions.items():
            request = admission.request
            planned = request.num_computed_tokens + scheduled.get(request_id, 0)
            end = max(planned, request.num_tokens)
            prefills += end - planned
            at_block_end += -end % plan.order.tokens < pin_steps
        for request in self._requests:
            if waiting >= during_pin:
                break
            if request.request_id not in self._admissions:
                waiting += request.num_tokens
        growth = len(self._admissions) * plan.order.width  # each running request may begin a block
        surely = plan.begun(min(prefills, during_pin)) + at_block_end * plan.order.width
        soon = plan.begun(min(prefills + waiting, during_pin)) + growth
        in_all = plan.begun(prefills + waiting) + growth
        return _Demand(surely, soon, in_all if waiting else soon, in_all)

    def _spare(self) -> int:
        return int(self.queue.pool.get_num_free_blocks()) - self._demand.reserved

    def _pinned(self) -> int:
        return sum(len(job.block_ids) for job, _ in self._pinning.values())

    def emit(self, now: float) -> list[Job]:
        """The jobs for the blocks that have entered the margin, in vLLM's order of eviction."""
        queue, demand = self.queue, self._demand
        # A pin on these blocks would make vLLM evict younger blocks in their place.
        queue.advance(demand.surely - len(queue.front))
        missing = demand.soon + int(margin(self._largest_load, self._cache)) - len(queue.front)
        if missing <= 0:
            return []
        # Half of the spare blocks stay free for requests that have not arrived yet.
        may_pin = min((self._spare() - self._pinned()) // 2, self._context.ledger.pins_left)
        entered = queue.advance(min(max(missing, self._job_blocks), may_pin))
        jobs = []
        for origin, of_origin in groupby(entered, self.deferred.origin):
            if origin is not None:
                block_ids = list(of_origin)
                for first in range(0, len(block_ids), self._job_blocks):
                    tail_first = block_ids[first : first + self._job_blocks]
                    jobs.append(self._save(origin, tail_first[::-1], now))
        return [job for job in jobs if job is not None]

    def _save(self, origin: Origin, block_ids: Sequence[int], now: float) -> Job | None:
        context = self._context
        names = self.deferred.names(block_ids)
        self.deferred.drop(block_ids)
        if not context.labels.seconds_left(origin.label):  # no request would ask for these keys
            self._count(len(block_ids), "cleared")
            return None
        job = context.ledger.emit_write_back(block_ids, names, now=now)
        if job is None:
            return None
        with self.queue.lending():
            context.blocks.pin([job])
        context.confirmed.marks.emitted(job, origin.writer)
        context.observer.write_back(job, origin.events)
        self._open.add(job.job_id)
        self._pinning[job.job_id] = job, context.confirmed.marks.last_step + 1
        return replace(job, home=origin.home.home, beside=origin.home.beside, is_write_back=True)

    # -- a job's end -------------------------------------------------------

    def jobs_on(self, admission: Admission) -> list[Job]:
        """The jobs that pin blocks which this new admission has hit."""
        hit = self._context.blocks.of_request(admission.request_id) if self._pinning else set()
        return [job for job, _ in self._pinning.values() if not hit.isdisjoint(job.block_ids)]

    def released(self, released: Sequence[Released]) -> None:
        """The block pool has got these blocks back. Return those of write-back jobs to their old places in the free queue."""
        own = [one for one in released if self._pinning.pop(one.job_id, None)]
        if own:
            self.queue.put_back([block_id for one in own for block_id in one.block_ids])

    def settled(self, settled: Settled) -> None:
        if settled.job.job_id in self._open:
            self._open.remove(settled.job.job_id)
            self._count(len(settled.job.hashes) - len(settled.bad), "saved")
            self._count(len(settled.bad), "lost")

    def close(self) -> None:
        if self._forget_watch is not None:
            self._forget_watch.close()

    def _count(self, blocks: int, result: str) -> None:
        if blocks:
            self._context.meter.add(metrics.WRITE_BACK, blocks, result)

"""What to store: offers the computed blocks of each request to the ledger, and pins the jobs that the ledger emits."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from kvledger.cache.groups import Group, GroupPlan
from kvledger.identity.names import BlockNames
from kvledger.observe.observer import Observer
from kvledger.protocol import NO_BLOCK, Emission, Job, Ledger, Released, Settled
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.evidence import Evidence
from kvledger.scheduler.placement_hints import PlacementHints
from kvledger.scheduler.provenance import BlockProvenance
from kvledger.scheduler.request_options import Options

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

Handed = Sequence[tuple[int, int, int]]
"""Recurrent states that vLLM hands over: cache group, block id, and after how many tokens of the request."""


@dataclass(kw_only=True)
class Saves:
    """The store jobs of one engine. `prompts` and `decoded` say which tokens the engine stores."""

    plan: GroupPlan
    ledger: Ledger
    blocks: Blocks
    names: BlockNames
    options: Options
    admissions: Admissions
    observer: Observer
    prompts: bool
    decoded: bool
    soft_pin: Callable[[Job], bool]
    """See `Retention.soft_pin`."""

    def __post_init__(self) -> None:
        self.pending: dict[str, float | None] = {}
        """Requests that may have blocks left to store, in the order of admission.

        A request that only waits for a retry has the retry's time. In a burst with a common prefix, nearly all requests wait.
        """
        self._provenance = (
            BlockProvenance(self.blocks.cached_as) if any(g.reads_ahead for g in self.plan.groups) else None
        )
        self._placement_hints = PlacementHints(self.plan)
        self._evidence = Evidence(self.plan, self.blocks)
        self._tails: list[Job] = []
        self._awaited: dict[int, list[tuple[Request, Group, int, int]]] = {}
        """By job: the blocks with an answer's recurrent state, which vLLM has yet to cache."""
        self._suspect: set[int] = set()
        self.discard: list[Job] = []
        """Jobs for the next `StepPlan.discard`."""

    def begin(self, request_id: str) -> None:
        """The request has a new generation."""
        self.end(request_id)  # a reset ends generations without a call for each
        self.pending[request_id] = None

    def owns_from(self, request_id: str, first: int) -> None:
        """The request computes or loads its blocks from `first` on."""
        if self._provenance is not None:
            self._provenance.begin(request_id, first)

    def end(self, request_id: str) -> None:
        """The request has lost its blocks."""
        self._evidence.forget(request_id)
        self._placement_hints.end(request_id)
        if self._provenance is not None:
            self._provenance.end(request_id)

    def finished(self, request: "Request") -> None:
        """Other requests may hit the blocks that this request leaves in vLLM's cache, and store them."""
        self._evidence.note_finish(request)
        if self._provenance is not None and (names := self.names.of(request)) is not None:
            frontier, _ = self.ledger.progress(request.request_id)
            table = self.blocks.table(request.request_id)
            self._provenance.note(request.request_id, table, names, frontier, min(len(names), len(table)))

    def emit(self, output: "SchedulerOutput", now: float) -> list[Job]:
        """The step's jobs for whole blocks. Only pending requests are looked at, so a decode step costs nothing."""
        jobs: list[Job] = []
        for request_id, idle_until in self.pending.copy().items():
            request = self.admissions.request(request_id)
            if request is None:
                del self.pending[request_id]
            elif idle_until is not None and now < idle_until:
                continue
            elif request_id in output.num_scheduled_tokens and (job := self._offer(output, request, now)):
                jobs.append(job)
        self.blocks.pin(jobs)
        if self.plan.tail_unit:
            for request_id, states in output.kv_connector_block_state.boundary_state_offloads.items():
                if (request := self.admissions.request(request_id)) is not None:
                    self.emit_tail(request, states, now)
        return jobs

    def _offer(self, output: "SchedulerOutput", request: "Request", now: float) -> Job | None:
        request_id, options = request.request_id, self.options.of(request)
        if self._provenance is not None:
            self._provenance.begin(request_id, self.plan.begun(request.num_computed_tokens))
        most = min(request.num_prompt_tokens + (request.max_tokens if self.decoded else 0), options.most_stored)
        storable = self._storable(request, output.num_scheduled_tokens[request_id], most)
        read = partial(self._read, output, request, storable)
        limit = self.plan.hit(most)
        emission = self.ledger.offer(request_id, storable, limit, read, now=now)
        self.observer.emit_store(request, storable, emission)
        if not request.resumable:  # the prompt of a streaming-input session may grow
            if emission.through:
                del self.pending[request_id]
            else:
                self.pending[request_id] = self.ledger.idle_until(request_id, limit)
        if emission.job is None:
            return None
        # The ledger has emitted the job, so the job must reach the ranks, with or without its hints.
        with self.observer.faults.contained("placing a save"):
            names = self.names.of(request) or ()
            # With windows or states a request may compute blocks that the store has, up to the end of the shared prefix.
            shared = min(self.plan.hit(request.shared_prefix_boundary), limit - 1, len(names) - 1)
            home, beside = self._placement_hints.choose(request_id, names, max(emission.indices[0], shared))
            return replace(emission.job, keep=options.keep and self.soft_pin(emission.job), home=home, beside=beside)
        return emission.job

    def _storable(self, request: "Request", num_scheduled: int, most: int) -> int:
        """`Storable`: leading blocks, within `most` tokens, whose KV is right once this step has run."""
        self._evidence.note_step(request, num_scheduled)
        return self.plan.hit(min(self._evidence.tokens(request), most))

    def _proven(self, request: "Request", states: Handed) -> Handed:
        """vLLM may have given a block away since it noted the block for the hand-over."""
        groups = {group.index: group for group in self.plan.groups}
        return [state for state in states if self._evidence.allows(request, groups[state[0]], state[1], state[2])]

    def _read(
        self, output: "SchedulerOutput", request: "Request", storable: int, frontier: int
    ) -> tuple[Sequence[int], Sequence[bytes]] | None:
        """The request's blocks, with `NO_BLOCK` for those not to store, and their names. None if they have no names."""
        request_id, names = request.request_id, self.names.of(request)
        if names is None:
            return None
        tables = self.blocks.tables(request_id)
        if self.plan.recurrent:
            handed = output.kv_connector_block_state.boundary_state_offloads
            tables = self.plan.with_states(tables, self._proven(request, handed.get(request_id, ())))
        # Of a sliding window vLLM caches only the blocks that a later hit can need. We store the same blocks.
        table = self.plan.table(tables, self.blocks.has_hash)
        if not self.prompts:
            prompt = self.plan.count(request.num_prompt_tokens)
            table = [*[NO_BLOCK] * prompt, *table[prompt:]]
        if self._provenance is not None:
            self._provenance.note(request_id, table, names, frontier, storable)
            table = self._provenance.own_bytes(request_id, table, names, frontier, storable)
        return table, names

    def emit_tail(self, request: "Request", states: Handed, now: float) -> None:
        """`Schedule` and `Finish` of the model `Tail`: a prompt has ended within a block (contract G23).

        The states are safe to read after the next step. So the job is pinned at once, and goes to the ranks with that step.
        """
        states = self._proven(request, states)
        tail = self.plan.tail(self.blocks.tables(request.request_id), states) if self.prompts else None
        if tail is None or tail[0] > self.options.of(request).most_stored:
            return
        self._emit_end(request.request_id, tail[1], self.names.of_tail(request, tail[0]), now)

    def emit_answer(self, request: "Request", now: float) -> Job | None:
        """`Finish` of the model `Answer`: the state at the last whole block, and the blocks before it that no step has offered.

        vLLM frees the blocks right after this call. So the job is pinned at once, and goes to the ranks with the next step.
        """
        plan, request_id, names = self.plan, request.request_id, self.names.of(request)
        end = plan.end(plan.hit(self._evidence.tokens(request)))
        if names is None or not request.num_prompt_tokens < end <= self.options.of(request).most_stored:
            return None
        table, blocks = self.blocks.table(request_id), plan.hit(end)
        if blocks > min(len(table), len(names)):
            return None
        state = plan.seen_back(blocks)
        frontier = min(self.ledger.progress(request_id)[0], blocks)
        indices = sorted([*state, *(i for i in range(frontier, blocks) if not plan.place(i)[0].slides)])
        if not indices or any(table[i] == NO_BLOCK for i in state):
            return None
        if self._provenance is not None:
            self._provenance.note(request_id, table, names, indices[0], blocks)
            table = self._provenance.own_bytes(request_id, table, names, indices[0], blocks)
        first = 0 if self.prompts else plan.count(request.num_prompt_tokens)
        index_of = {names[i]: i for i in indices if i >= first}
        job = self._emit_end(request_id, [table[i] for i in index_of.values()], list(index_of), now)
        if job is not None:
            indices = [index_of[name] for name in job.hashes]
            self.observer.emit_store(request, blocks, Emission(through=True, job=job, indices=indices))
            recurrent = [i for i in indices if plan.place(i)[0].recurrent]
            self._awaited[job.job_id] = [(request, plan.place(i)[0], table[i], end) for i in recurrent]
        return job

    def _emit_end(self, request_id: str, blocks: Sequence[int], names: Sequence[bytes], now: float) -> Job | None:
        job = self.ledger.emit_tail(request_id, blocks, names, now=now) if names else None
        if job is not None:
            self.blocks.pin([job], whole=False)
            home, beside = self._placement_hints.of(request_id)
            self._tails.append(replace(job, home=home, beside=beside))
        return job

    def take_tails(self) -> tuple[list[Job], list[Job]]:
        """`Tell` of the models `Tail` and `Answer`: the jobs for the ranks, and the jobs to drop.

        A table says where a state lies, not which. Only vLLM knows that, and it shows it by caching the block (contract G32).
        """
        told: list[Job] = []
        dropped: list[Job] = []
        for job in self._tails:
            is_right = all(self._evidence.allows(*state) for state in self._awaited.pop(job.job_id, ()))
            (told if is_right else dropped).append(job)
        self._tails = []
        return told, dropped

    def check_release(self, released: Sequence[Released]) -> None:
        """Checks `PinnedNotFreed` in production: a block that vLLM has given away has lost its hash."""
        for one in released:
            if self.blocks.changed(one.job_id):
                self._suspect.add(one.job_id)
                meaning = (
                    f"a block of store job {one.job_id} lost its hash; the job's objects are removed; report this bug"
                )
                self.observer.faults.record("pinned block changed", meaning, level=logging.ERROR)

    def settle(self, settled: Settled) -> bool:
        """A store job is over. False if its objects must be removed."""
        if settled.bad and settled.current:
            self.pending[settled.request_id] = None
        if settled.job.job_id not in self._suspect:
            return True
        self._suspect.remove(settled.job.job_id)
        self.discard.append(settled.job)
        return False

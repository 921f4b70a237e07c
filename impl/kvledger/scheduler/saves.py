"""What to store: offers the computed blocks of each request to the ledger, and pins the jobs that the ledger emits."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from kvledger.cache.groups import GroupPlan, Piece
from kvledger.identity.names import BlockNames, named_tokens
from kvledger.observe.observer import Observer
from kvledger.protocol import NO_BLOCK, Job, Ledger, Released, Settled
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.answer_windows import AnswerWindows
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.end_saves import EndSaves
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
    saves_ends: bool
    """Whether the engine makes the jobs of `EndSaves`."""
    note_state: Callable[[str, int], None]
    """See `Turns.note_state`."""

    def __post_init__(self) -> None:
        self.pending: dict[str, float | None] = {}
        """Requests that may have blocks left to store, in the order of admission.

        A request that only waits for a retry has the retry's time. In a burst with a common prefix, nearly all requests wait.
        """
        self._provenance = BlockProvenance(self.blocks.cached_as) if self.plan.mixes_drafts else None
        self._placement_hints = PlacementHints(self.plan)
        self._evidence = Evidence(self.plan, self.blocks)
        self._windows = AnswerWindows(self.plan, self.blocks)
        self._keeps_windows = self.decoded and self.saves_ends and bool(self._windows.groups)
        if self._keeps_windows:
            self.blocks.before_reset = self._windows.release_all
        self.ends = EndSaves(
            plan=self.plan,
            ledger=self.ledger,
            blocks=self.blocks,
            names=self.names,
            admissions=self.admissions,
            evidence=self._evidence,
            provenance=self._provenance,
            observer=self.observer,
            tables=self._windows.tables,
            with_hints=self._with_hints,
        )
        self._offered: dict[str, int] = {}
        """By request id: how many blocks its last step could store."""
        self._in_cache: dict[str, set[int]] = {}
        """By request id: the positions of recurrent states to save from vLLM's cache, as soon as they have names."""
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
        self._windows.release(request_id)
        self._offered.pop(request_id, None)
        self._in_cache.pop(request_id, None)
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
                self.end(request_id)
            elif idle_until is not None and now < idle_until:
                continue
            elif request_id in output.num_scheduled_tokens and (job := self._offer(output, request, now)):
                jobs.append(job)
        self.blocks.pin(jobs)
        if self.plan.recurrent:
            self._emit_states(output, jobs, now)
        return jobs

    def _emit_states(self, output: "SchedulerOutput", jobs: Sequence[Job], now: float) -> None:
        """Save each state that vLLM hands over or that a request resumes at, unless the step's `jobs` have the state."""
        for request_id, handed in output.kv_connector_block_state.boundary_state_offloads.items():
            if (request := self.admissions.request(request_id)) is not None:
                self._note_step(output, request)
                self.emit_handed(request, handed, now, jobs)
        for request_id in self._in_cache.keys() & output.num_scheduled_tokens.keys():
            if (request := self.admissions.request(request_id)) is not None:
                self._note_step(output, request)
                self._emit_cached(request, now)

    def _note_step(self, output: "SchedulerOutput", request: "Request") -> None:
        if request.request_id in output.num_scheduled_tokens:
            self._evidence.note_step(request, output.num_scheduled_tokens[request.request_id])

    def _emit_cached(self, request: "Request", now: float) -> None:
        request_id = request.request_id
        for end in sorted(self._in_cache.pop(request_id)):
            if end > named_tokens(self.plan, request):
                self._in_cache.setdefault(request_id, set()).add(end)
            elif self._wants_end(request, end):
                self.ends.save_cached(request, end, now)

    def emit_handed(self, request: "Request", handed: Handed, now: float, jobs: Sequence[Job] = ()) -> None:
        """Save these states at vLLM's positions (contract G23), but not a second time beside `jobs`."""
        generation = self.ledger.generation(request.request_id)
        saved = {block_id for job in jobs if job.generation == generation for block_id in job.block_ids}
        for end, states in self._proven(request, handed).items():
            self.note_state(request.request_id, end)
            if end > named_tokens(self.plan, request):
                self._in_cache.setdefault(request.request_id, set()).add(end)
            elif self._wants_end(request, end) and not saved.issuperset(states.values()):
                self.ends.save_handed(request, end, states, now)

    def emit_answer(self, request: "Request", now: float) -> list[Job]:
        """The request ends. Save the state at its answer's last whole block, and the blocks that its last tokens have named."""
        end = self.plan.floor(min(self._evidence.tokens(request), self._most(request)))
        has_state = self.plan.slides and end > request.num_prompt_tokens
        has_new_blocks = self.plan.hit(end) > self._offered.get(request.request_id, 0)
        if not ((has_state or has_new_blocks) and self._wants_end(request, end)):
            return []
        self.note_state(request.request_id, end)
        return self.ends.save_last(request, end, self._first(request), now)

    def _wants_end(self, request: "Request", end: int) -> bool:
        if not self.saves_ends or end % self.plan.hit_unit:
            return False
        return self._left_to_prefill(request) < end <= self._most(request)

    def _most(self, request: "Request") -> int:
        """How many of the request's tokens this engine may store."""
        tokens: int = request.num_prompt_tokens + (request.max_tokens if self.decoded else 0)
        return min(tokens, self.options.of(request).most_stored)

    def _left_to_prefill(self, request: "Request") -> int:
        """The leading tokens that a decode engine does not store, because the prefill engine can.

        That engine lacks the tokens that a draft reads ahead. With recurrent state, it leaves out the prompt's last token.
        """
        if self.prompts:
            return 0
        return max(0, int(request.num_prompt_tokens) - self.plan.ahead - self.plan.recurrent)

    def _first(self, request: "Request") -> int:
        """The index of the first block that this engine stores."""
        return self.plan.hit(self._left_to_prefill(request))

    def _with_hints(self, request: "Request", job: Job) -> Job:
        with self.observer.faults.contained("placing a save"):
            home, beside = self._placement_hints.of(request.request_id)
            return replace(job, keep=self.options.of(request).keep and self.soft_pin(job), home=home, beside=beside)
        return job

    def _offer(self, output: "SchedulerOutput", request: "Request", now: float) -> Job | None:
        request_id = request.request_id
        num_scheduled = output.num_scheduled_tokens[request_id]
        if self.plan.recurrent and self._evidence.resumed(request_id) is None:
            self._in_cache.setdefault(request_id, set()).add(request.num_computed_tokens)
        if self._provenance is not None:
            # A hit that ends within a block goes on in a copy, and that block has the hit's next tokens, too.
            count = self.plan.count if self.plan.tail_unit else self.plan.begun
            self._provenance.begin(request_id, count(request.num_computed_tokens))
        most = self._most(request)
        storable = self._offered[request_id] = self._storable(request, num_scheduled, most)
        read = partial(self._read, output, request, storable)
        limit = self.plan.hit(most)
        emission = self.ledger.offer(request_id, storable, limit, read, now=now)
        self.observer.emit_store(request, storable, emission)
        if self._keeps_windows:
            self._windows.follow(request, min(most, request.num_computed_tokens + num_scheduled))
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
            named = self.plan.hit(named_tokens(self.plan, request))
            # With windows or states a request may compute blocks that the store has, up to the end of the shared prefix.
            shared = min(self.plan.hit(request.shared_prefix_boundary), limit - 1, named - 1)
            self._placement_hints.choose(request_id, names, max(emission.indices[0], shared))
        return self._with_hints(request, emission.job)

    def _storable(self, request: "Request", num_scheduled: int, most: int) -> int:
        """`Storable`: leading blocks, within `most` tokens, whose KV is right once this step has run."""
        self._evidence.note_step(request, num_scheduled)
        return self.plan.hit(min(self._evidence.tokens(request), most))

    def _proven(self, request: "Request", handed: Handed) -> dict[int, dict[int, int]]:
        """By position, each group's block. vLLM may have given a block away since it noted the block for the hand-over."""
        groups = {group.index: group for group in self.plan.groups}
        states: dict[int, dict[int, int]] = {}
        for group, block_id, end in handed:
            if self._evidence.allows(request, Piece(groups[group], end), block_id):
                states.setdefault(end, {})[group] = block_id
        return states

    def _read(
        self, output: "SchedulerOutput", request: "Request", storable: int, frontier: int
    ) -> tuple[Sequence[int], Sequence[bytes]] | None:
        """The request's blocks, with `NO_BLOCK` for those not to store, and their names. None if they have no names."""
        request_id, names = request.request_id, self.names.of(request)
        if names is None:
            return None
        tables = self._windows.tables(request_id)
        if self.plan.recurrent:
            handed = output.kv_connector_block_state.boundary_state_offloads
            tables = self.plan.with_states(tables, self._proven(request, handed.get(request_id, ())))
        # Of a sliding window vLLM caches only the blocks that a later hit can need. We store the same blocks.
        table = self.plan.table(tables, self.blocks.has_hash)
        if first := self._first(request):
            table = [*[NO_BLOCK] * first, *table[first:]]
        if self._provenance is not None:
            self._provenance.note(request_id, table, names, frontier, storable)
            table = self._provenance.own_bytes(request_id, table, names, frontier, storable)
        return table, names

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

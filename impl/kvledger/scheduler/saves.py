"""Decides which blocks each step saves.

This follows what vLLM plans to compute. Whether a job may really start is decided later, by `protocol/marks.py`.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from kvledger.cache.groups import Piece
from kvledger.identity.names import final_tokens, named_tokens
from kvledger.labels import without_label
from kvledger.protocol import NO_BLOCK, Discard, Job, Released, Settled
from kvledger.protocol.ledger import ReadBlocks
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.answer_windows import AnswerWindows
from kvledger.scheduler.context import Context
from kvledger.scheduler.end_saves import EndSaves
from kvledger.scheduler.eviction_order import EvictionOrder
from kvledger.scheduler.no_local_cache import reachable
from kvledger.scheduler.placement_hints import Home, PlacementHints
from kvledger.scheduler.request_state import Admission
from kvledger.scheduler.save_limit import SaveLimit
from kvledger.scheduler.suspects import Suspects
from kvledger.scheduler.write_back import WriteBack

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

Handed = Sequence[tuple[int, int, int]]
"""Recurrent states that vLLM hands over: cache group, block id, and after how many tokens of the request."""


class Saves:
    """Makes an engine's save jobs: it offers each request's new blocks to the ledger, and pins the blocks of the resulting jobs.

    With write-back, it leaves most blocks to `WriteBack` instead. `prompts` is False for a decode engine, which saves
    only the answers. For `soft_pin`, see `Retention.soft_pin`.
    """

    def __init__(
        self,
        context: Context,
        admissions: Admissions,
        soft_pin: Callable[[Job], bool],
        limit: SaveLimit,
        suspects: Suspects,
        *,
        prompts: bool,
        write_back: WriteBack | None,
    ) -> None:
        self.plan = context.plan
        self.ledger = context.ledger
        self.blocks = context.blocks
        self.names = context.names
        self.options = context.options
        self.labels = context.labels
        self.confirmed = context.confirmed
        self.observer = context.observer
        self.engine = context.engine
        self.decoded = context.settings.save_decode_cache
        self.saves_ends = context.recorder is None  # an event trace, like the main model, knows only the jobs of steps
        self.admissions = admissions
        self.soft_pin = soft_pin
        self.prompts = prompts
        self._limit = limit
        self._suspects = suspects
        self.pending: dict[Admission, float | None] = {}
        """Requests that may have blocks left to save, in the order of admission.

        A request that only waits for a retry has the retry's time. In a burst with a common prefix, nearly all requests wait.
        """
        self._write_back = write_back
        self._deferring: dict[Admission, None] = {}
        """The admissions whose saves are left to write-back."""
        self._placement_hints = PlacementHints(self.plan)
        self._windows = AnswerWindows(self.plan, self.blocks)
        self._keeps_windows = self.decoded and self.saves_ends and bool(self._windows.groups)
        self.order = EvictionOrder(self.blocks, self.admissions)
        self.ends = EndSaves(context, admissions, self._windows.tables, self._with_hints, self.order)
        self._with_cached_states: dict[Admission, None] = {}
        self._changed: set[int] = set()
        self._after_nan: dict[int, int] = {}
        """By open job: the first position that may have been computed on NaN."""
        self.discard: list[Discard] = []
        """For the next `StepPlan.discard`."""

    @property
    def has_work(self) -> bool:
        """Whether a request may have blocks left to save. With recurrent state, vLLM may hand over a state in any step."""
        return bool(self.pending) or self.plan.recurrent

    def begin(self, admission: Admission) -> None:
        self.pending[admission] = None
        if self._write_back is not None:
            if self._write_back.may_defer(admission):
                self._deferring[admission] = None
            for job in self._write_back.jobs_on(admission):
                self.order.pinned(job, admission)

    def end(self, admission: Admission) -> None:
        self.pending.pop(admission, None)
        self._deferring.pop(admission, None)
        self._with_cached_states.pop(admission, None)
        self._windows.release(admission)

    def release_windows(self) -> None:
        """Give back the blocks held for answers' sliding windows. vLLM refuses a reset while any block has a reference."""
        for admission in self.admissions.values():
            self._windows.release(admission)

    def finished(self, admission: Admission, now: float) -> list[Job]:
        """Make the last saves of a request that has ended."""
        admission.note_finish()
        computed = admission.request.num_computed_tokens
        if computed > self._limit.tokens:
            self._limit.count_skipped(min(computed, self._wanted_tokens(admission.request)))
        # Other requests may hit the blocks that this request leaves in the cache, and need their names to save them.
        gives_names = self.plan.mixes_drafts and self.confirmed.may_save(admission.request)
        if gives_names and (names := self.names.of(admission.request)) is not None:
            frontier, _ = self.ledger.progress(admission.request_id)
            table = self.blocks.table(admission.request_id)
            self._note_names(admission, table, names, frontier, min(len(names), len(table)))
        return self._emit_answer(admission, now)

    def emit(self, output: "SchedulerOutput", now: float) -> list[Job]:
        """The step's jobs for whole blocks. Only pending requests are looked at, so a decode step costs nothing."""
        jobs: list[Job] = []
        if self._write_back is not None and not self._write_back.has_room:
            self.pending.update(self._deferring)
            self._deferring.clear()
        for admission, idle_until in self.pending.copy().items():
            if idle_until is not None and now < idle_until:
                continue
            if admission.request_id in output.num_scheduled_tokens and (job := self._offer(output, admission, now)):
                self.confirmed.emitted(job, admission.request)
                self.order.pinned(job, admission)
                jobs.append(job)
        self.blocks.pin(jobs)
        if self.plan.recurrent:
            self._emit_states(output, jobs, now)
        return jobs

    def _emit_states(self, output: "SchedulerOutput", jobs: Sequence[Job], now: float) -> None:
        """Save each state that vLLM hands over or that a request resumes at, unless the step's `jobs` have the state."""
        scheduled = output.num_scheduled_tokens
        for request_id, handed in output.kv_connector_block_state.boundary_state_offloads.items():
            if (admission := self.admissions.get(request_id)) is not None:
                if request_id in scheduled:
                    admission.note_step(scheduled[request_id])
                self.emit_handed(admission, handed, now, jobs)
        for admission in list(self._with_cached_states):
            if admission.request_id in scheduled:
                admission.note_step(scheduled[admission.request_id])
                self._emit_cached(admission, now)

    def _save_from_cache(self, admission: Admission, end: int) -> None:
        admission.cached_states.add(end)
        self._with_cached_states[admission] = None

    def _emit_cached(self, admission: Admission, now: float) -> None:
        for end in sorted(admission.cached_states):
            if end > named_tokens(self.plan, admission.request):
                return
            admission.cached_states.remove(end)
            if self._wants_end(admission.request, end):
                self.ends.save_cached(admission, end, now)
        del self._with_cached_states[admission]

    def emit_handed(self, admission: Admission, handed: Handed, now: float, jobs: Sequence[Job] = ()) -> None:
        """Save the recurrent states that vLLM hands over (contract G23), unless `jobs` already have them."""
        generation = self.ledger.generation(admission.request_id)
        saved = {block_id for job in jobs if job.generation == generation for block_id in job.block_ids}
        for end, states in self._existing_states(admission, handed).items():
            admission.state.turn.state_positions.add(end)
            if end > named_tokens(self.plan, admission.request):
                self._save_from_cache(admission, end)
            elif self._wants_end(admission.request, end) and not saved.issuperset(states.values()):
                self.ends.save_handed(admission, end, states, now)

    def _emit_answer(self, admission: Admission, now: float) -> list[Job]:
        """Save the state at the request's last whole block, and the blocks that its last tokens have named."""
        request = admission.request
        end = self.plan.floor(min(final_tokens(self.plan, request, admission.planned), self.most_tokens(request)))
        has_state = self.plan.slides and (
            end > request.num_prompt_tokens or self._ended_in_prefill_after(admission, end)
        )
        has_new_blocks = self.plan.hit(end) > admission.offered
        if not ((has_state or has_new_blocks) and self._wants_end(request, end)):
            return []
        admission.state.turn.state_positions.add(end)
        first = admission.deferred if admission in self._deferring else self._first(request)
        return self.ends.save_last(admission, end, first, now)

    def _ended_in_prefill_after(self, admission: Admission, end: int) -> bool:
        """Whether the request ends within its prompt, and has itself computed the windows at `end`. A retry needs them.

        The KV of a streaming-input session may have read a token that vLLM has dropped since.
        """
        request = admission.request
        if self.plan.recurrent or request.resumable or admission.resumed is None:
            return False
        return admission.resumed < end and bool(request.num_computed_tokens < request.num_prompt_tokens)

    def _wants_end(self, request: "Request", end: int) -> bool:
        if not self.saves_ends or end % self.plan.hit_unit or not self._may_save(request):
            return False
        return self._left_to_prefill(request) < end <= self.most_tokens(request)

    def _may_save(self, request: "Request") -> bool:
        return self.confirmed.may_save(request) and not self.labels.is_over(self.labels.of(request))

    def saves_prompt(self, request: "Request") -> bool:
        """Whether this engine may save the request's whole prompt."""
        return self.prompts and bool(self.most_tokens(request) >= request.num_prompt_tokens)

    def most_tokens(self, request: "Request") -> int:
        """How many of the request's tokens this engine may save."""
        return min(self._wanted_tokens(request), self._limit.tokens)

    def _wanted_tokens(self, request: "Request") -> int:
        tokens: int = request.num_prompt_tokens + (request.max_tokens if self.decoded else 0)
        return min(tokens, self.options.of(request).most_stored)

    def _left_to_prefill(self, request: "Request") -> int:
        """The leading tokens that a decode engine does not save, because the prefill engine can.

        That engine lacks the tokens that a draft reads ahead. With recurrent state, it leaves out the prompt's last token.
        """
        if self.prompts:
            return 0
        return max(0, int(request.num_prompt_tokens) - self.plan.ahead - self.plan.recurrent)

    def _first(self, request: "Request") -> int:
        """The index of the first block that this engine saves."""
        return self.plan.hit(self._left_to_prefill(request))

    def _with_hints(self, admission: Admission, job: Job) -> Job:
        job = self._suspects.with_cached(job, self.confirmed.of_others(job, admission.request))
        with self.observer.faults.contained("placing a save"):
            home, beside = admission.home or Home()
            keep = self.options.of(admission.request).keep and self.soft_pin(job)
            return replace(job, keep=keep, home=home, beside=beside)
        return job

    def _offer(self, output: "SchedulerOutput", admission: Admission, now: float) -> Job | None:
        request = admission.request
        request_id = request.request_id
        num_scheduled = output.num_scheduled_tokens[request_id]
        if admission.resumed is None:
            self._first_step(admission)
        most = self.most_tokens(request)
        storable = admission.offered = self._storable(admission, num_scheduled, most)
        read = partial(self._read, output, admission, storable)
        limit = self.plan.hit(most)
        if self._write_back is not None and admission in self._deferring:
            self._defer(self._write_back, admission, read, limit)
            return None
        emission = self.ledger.offer(request_id, storable, limit, read, now=now)
        self.observer.emit_store(request, storable, emission)
        if self._keeps_windows:
            self._windows.follow(admission, min(most, request.num_computed_tokens + num_scheduled))
        if not request.resumable:  # the prompt of a streaming-input session may grow
            if emission.through:
                del self.pending[admission]
            else:
                self.pending[admission] = self.ledger.idle_until(request_id, limit)
        if emission.job is None:
            return None
        if admission.home is None:
            # The ledger has emitted the job, so the job must reach the ranks, with or without its hints.
            with self.observer.faults.contained("placing a save"):
                admission.home = self._choose_home(request, emission.indices[0], limit)
        if self._write_back is not None:
            self._write_back.deferred.drop(emission.job.block_ids)
        return self._with_hints(admission, emission.job)

    def _defer(self, write_back: WriteBack, admission: Admission, read: ReadBlocks, limit: int) -> None:
        """Leave to write-back exactly the blocks that this step could have saved."""
        is_due = admission.offered > admission.deferred and self.ledger.may_store(admission.request_id)
        if is_due and (blocks := read(admission.deferred)) is not None:
            home_at = partial(self._choose_home, admission.request, limit=limit)
            write_back.defer(admission, *blocks, admission.offered, home_at)
        if admission.offered >= limit:
            del self.pending[admission]

    def _first_step(self, admission: Admission) -> None:
        hit = admission.request.num_computed_tokens
        if self.plan.recurrent:
            self._save_from_cache(admission, hit)
        if admission.first_own is None:
            # A hit that ends within a block goes on in a copy, and that block has the hit's next tokens, too.
            admission.first_own = self.plan.count(hit) if self.plan.tail_unit else self.plan.begun(hit)

    def _choose_home(self, request: "Request", first: int, limit: int) -> Home:
        named = self.plan.hit(named_tokens(self.plan, request))
        # With windows or states a request may compute blocks that the store has, up to the end of the shared prefix.
        shared = min(self.plan.hit(request.shared_prefix_boundary), limit - 1, named - 1)
        return self._placement_hints.choose(self.names.of(request) or (), max(first, shared))

    def _storable(self, admission: Admission, num_scheduled: int, most: int) -> int:
        """`Storable`: leading blocks, within `most` tokens, whose KV is final once this step has run."""
        admission.note_step(num_scheduled)
        return self.plan.hit(min(final_tokens(self.plan, admission.request, admission.planned), most))

    def _existing_states(self, admission: Admission, handed: Handed) -> dict[int, dict[int, int]]:
        """The handed states that still exist, by position and group. vLLM may have reused a block since it noted the block."""
        groups = {group.index: group for group in self.plan.groups}
        states: dict[int, dict[int, int]] = {}
        for group, block_id, end in handed:
            if self.ends.has_piece(admission, Piece(groups[group], end), block_id):
                states.setdefault(end, {})[group] = block_id
        return states

    def _read(
        self, output: "SchedulerOutput", admission: Admission, storable: int, frontier: int
    ) -> tuple[Sequence[int], Sequence[bytes]] | None:
        """The request's blocks, with `NO_BLOCK` for those not to save, and their names. None if it may save nothing."""
        request = admission.request
        names = self.names.of(request)
        if names is None or not self._may_save(request):
            return None
        tables = self._windows.tables(admission)
        if self.plan.recurrent:
            handed = output.kv_connector_block_state.boundary_state_offloads.get(request.request_id, ())
            tables = self.plan.with_states(tables, self._existing_states(admission, handed))
        # Of a sliding window vLLM caches only the blocks that a later hit can need. We save the same blocks.
        if self.blocks.has_prefix_cache:
            table = self.plan.table(tables, self.blocks.has_hash)
        else:
            table = self.plan.table(reachable(self.engine.facts, self.plan, request, tables))
        if first := self._first(request):
            table = [*[NO_BLOCK] * first, *table[first:]]
        if self.plan.mixes_drafts:
            self._note_names(admission, table, names, frontier, storable)
            table = self._without_other_drafts(table, names, frontier, min(storable, admission.first_own or 0))
        return table, names

    def _note_names(
        self, admission: Admission, table: Sequence[int], names: Sequence[bytes], first: int, last: int
    ) -> None:
        """Name the blocks in `table[first:last]` that the request itself has computed or loaded.

        The label is left out, because a request of a later period may save these blocks, too.
        """
        if admission.first_own is not None:
            first = max(first, admission.first_own)
            self.confirmed.marks.note_names(table[first:last], list(map(without_label, names[first:last])))

    def _without_other_drafts(
        self, table: Sequence[int], names: Sequence[bytes], first: int, last: int
    ) -> Sequence[int]:
        """The table, with `NO_BLOCK` for each block in `table[first:last]` that its writer has not given this name."""
        if last <= first:
            return table
        hit = zip(table[first:last], map(without_label, names[first:last]), strict=True)
        fitting = [block_id if self.confirmed.marks.has_name(block_id, name) else NO_BLOCK for block_id, name in hit]
        return [*table[:first], *fitting, *table[last:]]

    def check_release(self, released: Sequence[Released]) -> None:
        """Check `PinnedNotFreed` at run time. If a block has lost its hash while pinned, the save's objects will be removed."""
        for one in released:
            if self.blocks.changed(one.job_id):
                self._changed.add(one.job_id)
                meaning = (
                    f"a block of save job {one.job_id} lost its hash; the job's objects are removed; report this bug"
                )
                self.observer.faults.record("pinned block changed", meaning, level=logging.ERROR)

    def computed_nan(self, request_ids: Collection[str]) -> None:
        """A step's output shows NaN in these requests. Their saves of this step are refused, and so are all later ones.

        The step may have read the NaN from the cache. So the objects of their saves that have begun are removed afterwards.
        The same goes for each open save of a block that is suspect now (`UndoesOpenSave`).
        """
        self._after_nan |= dict.fromkeys(self.confirmed.computed_nan(request_ids), 0)
        admissions = filter(None, map(self.admissions.get, request_ids))
        if removed := {name for admission in admissions for name in self._suspects.computed_nan(admission)}:
            for job_id, position in self.confirmed.marks.saves_of(removed).items():
                self._remove_from(job_id, position)

    def _remove_from(self, job_id: int, position: int) -> None:
        self._after_nan[job_id] = min(position, self._after_nan.get(job_id, position))

    def found_nan(self, job_id: int, position: int) -> None:
        """A rank has found NaN in this block of a save. Note what may build on it, so that those objects are removed afterwards.

        Other ranks and later jobs may be saving such KV already. A rank copies its jobs in order, so no later job has
        ended yet.
        """
        if self.confirmed.marks.is_open(job_id):  # otherwise the rank has given the job up
            self._remove_from(job_id, position)
            self._after_nan |= dict.fromkeys(self.confirmed.found_nan(job_id, position), 0)

    def settle(self, settled: Settled) -> Sequence[bytes]:
        """A save job is over. Returns the names of its objects that must be removed."""
        job = settled.job
        self.confirmed.marks.settled(job)
        if self._write_back is not None:
            self._write_back.settled(settled)
        if settled.bad and settled.current and (admission := self.admissions.get(settled.request_id)):
            self.pending[admission] = None
        first = self._after_nan.pop(job.job_id, None)
        removed: tuple[bytes, ...] = ()
        if job.job_id in self._changed:
            self._changed.remove(job.job_id)
            removed = job.hashes
        elif first is not None:  # the keys of the bad positions may have a healthy engine's objects
            removed = tuple(job.hashes[p] for p in sorted(set(range(first, len(job.hashes))).difference(settled.bad)))
        self._suspects.settled(settled, stays=not removed)
        if removed:
            self.discard.append(Discard(removed, job.epoch))
        return removed

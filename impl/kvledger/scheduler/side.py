"""The half of the connector that runs in vLLM's scheduler. It plans each save and load, and applies the ranks' reports.

The methods follow the order of the TLA+ model: admit a request, plan a step, apply the reports, and end a request.
vLLM's hooks lead to these actions of the model:

- `on_new_request`, `get_num_new_matched_tokens`: a lookup
- `update_state_after_alloc`: `BeginGeneration`
- `build_connector_meta`: `EndGeneration` of preempted requests, `SiblingLoads`, `EmitLoad`, `EmitStore`
- `update_connector_output`: `ApplyCopied`, `ApplyAbandoned`, `ApplyReport`
- `request_finished`: `EndGeneration`
- `reset_cache`: `Reset`, `ResetRefused`

A note such as "contract G7" names a behavior of vLLM that the code relies on. See `vllm_glue/vllm-contract.md`.
"""

import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from kvledger.cache.groups import GroupPlan
from kvledger.cache.samples import Sample
from kvledger.expiry.sweep import Sweeps
from kvledger.identity.rank_calls import may_discard_kv, name_of
from kvledger.keys import KeySpace
from kvledger.observe import state as cache_state
from kvledger.observe.meter import Figures, Meter
from kvledger.observe.sharing import Sharing
from kvledger.observe.trace import TraceRecorder
from kvledger.protocol import (
    Abandoned,
    Copied,
    Job,
    Kind,
    Ledger,
    Prefetches,
    Released,
    Report,
    Result,
    Settled,
    StepPlan,
)
from kvledger.protocol.views import SideView
from kvledger.runtime.clock import real_time
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.context import Context
from kvledger.scheduler.early_loads import EarlyLoads
from kvledger.scheduler.epochs import Epoch
from kvledger.scheduler.handovers import HandedOverMedia
from kvledger.scheduler.lookup.hits import LATER, AcceptedLoad, Hits, Offer
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.lookup.request_lookups import RequestLookups
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.part import Part
from kvledger.scheduler.problems import HeardProblems
from kvledger.scheduler.replication_check import NOT_REPLICATED, ReplicationCheck
from kvledger.scheduler.request_state import Admission, RequestState
from kvledger.scheduler.save_limit import SaveLimit
from kvledger.scheduler.saves import Handed, Saves
from kvledger.scheduler.suspects import Suspects
from kvledger.scheduler.upkeep import Store, Upkeep
from kvledger.scheduler.weights import Weights
from kvledger.scheduler.write_back import WriteBack
from kvledger.settings.storage import Storage
from kvledger.vllm_glue import writes
from kvledger.vllm_glue.engine import Engine
from kvledger.vllm_glue.patches import Events
from kvledger.vllm_glue.shutdown import shutdown_budget_s

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

__all__ = ["SchedulerSide"]

SIBLING_LOADS = (
    "a connector beside kvledger loads KV within a step, and vLLM may keep what did not arrive; nothing is stored "
    "until the local prefix cache has been reset. Give this engine a connector that loads while requests wait"
)


class SchedulerSetup(NamedTuple):
    """The settings, and what the start has found out about vLLM and the store."""

    storage: Storage
    engine: Engine
    store: Store


class _Work(NamedTuple):
    """The fields of a `StepPlan` that `_find_work` fills. They are empty in a quiet step."""

    loads: Sequence[Job] = ()
    saves: Sequence[Job] = ()
    early_loads: tuple[int, ...] = ()
    samples: tuple[tuple[int, int], ...] = ()
    prefetches: Prefetches | None = None


_NO_WORK = _Work()


class SchedulerSide:
    """Receives vLLM's scheduler hooks, and passes each on to the ledger and to the parts that make the decisions.

    `Hits` decides what to load, `Saves` what to save, `ConfirmedBlocks` which KV can be trusted, and `Weights` when the
    keys change. The constructor builds all parts. Only vLLM's KV cache comes later, through the `Engine`. Only the
    scheduler's thread may call the methods.

    A subclass may name each argument of the constructor (docs/api.md), so anything new goes into `SchedulerSetup`.
    """

    def __init__(
        self,
        *,
        settings: SchedulerSetup,
        plan: GroupPlan,
        keys: KeySpace,
        ledger: Ledger,
        lookups: LookupService | None,
        may_save: bool,
        decoded_only: bool,
        recorder: TraceRecorder | None,
        clock: Callable[[], float],
        meter: Meter,
    ) -> None:
        engine, store = settings.engine, settings.store
        self._engine = engine
        self._settings = settings.storage.settings
        self._plan = plan
        self.keys = keys
        self._agreement = keys.agreement
        self._ledger = ledger
        self._lookups = lookups
        self.tiers = store.tiers
        self._clock = clock
        self._stopped_kinds = frozenset[Kind]() if may_save else frozenset({Kind.STORE})
        """The kinds of jobs that are not made, because of the engine's role, a rank's dead thread, or ranks that differ."""
        self._distrusts_handovers = may_save and not self._settings.save_decode_cache
        """A decode engine's answers rest on handovers, so an operator who wants them saved has to trust those."""
        self._handed_over_media = HandedOverMedia()
        self._requests: dict[Request, RequestState] = {}
        self._admissions = Admissions(requests=self._requests)
        self._arrivals = itertools.count()
        self._accepted: list[AcceptedLoad] = []
        self._cancelled: list[int] = []
        self._quiet_tokens: int | None = None
        """A step with so many tokens is quiet. None if the next step may have work."""

        self.meter = meter
        context = Context(settings.storage, plan, keys, ledger, engine, clock, meter, recorder)
        self.blocks = context.blocks
        self.confirmed = context.confirmed
        self.observer = context.observer
        self._contained = context.faults.contained
        self.sharing = Sharing(keys, settings.storage, engine.facts.hash_algorithm)
        self.heard_problems = HeardProblems()
        self._state_gauge = cache_state.StateGauge()
        self.early_loads = EarlyLoads(engine)
        self._replication_check = ReplicationCheck(plan, keys.group_of)
        asked = None if lookups is None else RequestLookups(context, lookups, store.prefetch_blocks)
        self._hits = Hits(context, asked, self._forget, store.prefetch_blocks)
        self._weights = Weights(context, drop_lookups=self._hits.reset)
        self._suspects = Suspects(context, lambda names: self._forget(names, clock(), names), self._hits.reset)
        if lookups is not None:
            lookups.withheld = self._suspects.withheld
        saves_prompts = may_save and not decoded_only
        self._upkeep = Upkeep(
            context, store, lookups, self._most_saved, self.cache_problems, saves_prompts=saves_prompts
        )
        client = None if lookups is None else lookups.client
        self._sweeps = Sweeps(context.faults)
        disks = [watched.tier for watched in store.tiers if watched.tier.is_disk]
        self._sweeps.add(self._settings.max_age_s, None if client is None else lambda: client, disks)
        self._write_back: WriteBack | None = None
        if context.writes_back:
            self._write_back = WriteBack(context, self._requests, self._admissions, self._wake, client)
        self.store_size_text = store.size
        # Write-back saves a prompt's end first, and vLLM's cache still has the beginning.
        self.save_limit = SaveLimit(context, 0 if context.writes_back else store.limiting_bytes, store.read_space)
        self._saves = Saves(
            context,
            self._admissions,
            self._upkeep.retention.soft_pin,
            self.save_limit,
            self._suspects,
            prompts=not decoded_only,
            write_back=self._write_back,
        )
        parts: tuple[Part | None, ...] = (
            self._saves,
            self._admissions,
            self._hits,
            self._lookups,
            self._replication_check,
            self._write_back,
            self._weights,
            self._suspects,
            self._handed_over_media,
            self._upkeep,
            self.blocks,
            self.confirmed,
            self.early_loads,
            self.heard_problems,
            self.save_limit,
        )
        self._polled_parts = tuple(part for part in parts if part is not None)
        """The parts that are asked for work. `test_quiet_steps.py` fails if one is missing here."""
        self._ended_jobs = 0
        events = Events(
            pool=self.confirmed if plan.groups else None,
            computed_nan=self._saves.computed_nan,
            step_ended=self.step_ended,
            before_reset=self._before_reset,
            after_reset=self._after_reset,
            before_rank_call=self._before_rank_call,
            after_rank_call=self._weights.ranks_called,
            needs_step=lambda: self.confirmed.marks.owes_verdicts or self._has_discards(),
            holds_blocks=self.holds_blocks,
            ended_jobs=lambda: self._ended_jobs,
            free_queue=self._write_back.queue if self._write_back else None,
        )
        engine.listen(events)

    # -- admit a request ---------------------------------------------------

    def _state(self, request: "Request") -> RequestState:
        """Find or create the request's state. A hook has mentioned the request, so the next step must look for work."""
        self._quiet_tokens = None
        state = self._requests.get(request)
        if state is None:
            state = self._requests[request] = RequestState(request)
            by_priority = self._engine.facts.is_by_priority
            state.hit.order = (request.priority, request.arrival_time) if by_priority else (0, next(self._arrivals))
        return state

    def arrived(self, request: "Request") -> None:
        """vLLM has a new request. vLLM does not call this when a streaming-input session grows."""
        state = self._state(request)
        self._weights.arrived(request)
        self._note_media(request)
        self.save_limit.arrived(request)
        if unsure := self._upkeep.arrived(state):
            self._forget(unsure, self._clock(), ())  # a save checks these blocks, and saves what was evicted
        if Kind.LOAD not in self._stopped_kinds:
            with self._contained("lookups"):
                self._hits.arrived(state.hit)

    def _note_media(self, request: "Request") -> None:
        """A running request may reach its media only in a later step, and then gets the outputs that this request brings."""
        if self._distrusts_handovers and self._handed_over_media.note(request):
            for admission in self._admissions.values():
                if self._handed_over_media.are_in(admission.request):
                    self.confirmed.reads_handed_over_media(admission.request)

    def may_load(self, request: "Request") -> bool:
        """Whether `match` may offer a hit. An earlier miss does not count while the keys may be about to change."""
        state = None if self._weights.epochs.is_in_doubt else self._requests.get(request)
        with self._contained("lookups"):
            return Kind.LOAD not in self._stopped_kinds and self._hits.may_hit(request, state.hit if state else None)
        return False

    def match(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        """`ExternalHit`: the tokens of `Hits.match`, and whether the request must wait for their load."""
        tokens, reason, stops_queue = self._match(request, num_computed_tokens)
        if stops_queue and self._engine.facts.has_queue:
            self._engine.stop_admissions()
            return 0, False
        if tokens is None:
            return None, False
        if reason is Reason.NOT_STORED and self._weights.epochs.is_isolated:
            reason = Reason.ENGINE_ALONE
        self._upkeep.offered(self._state(request), num_computed_tokens, tokens, reason)
        return tokens, tokens > 0

    def _match(self, request: "Request", num_computed_tokens: int) -> Offer:
        self._follow_weights(admitting=True)
        reserved = self._ledger.reserved
        if reserved and self._waits_for_reserved(request):
            return LATER
        if Kind.LOAD in self._stopped_kinds:
            if Kind.STORE not in self._stopped_kinds:
                with self._contained("lookups"):
                    self._hits.recheck(request, num_computed_tokens)
            return Offer(0, Reason.LOADS_STOPPED)
        if reserved and not self._ledger.may_reserve():
            return Offer(0, Reason.BLOCKS_RESERVED)
        with self._contained("lookups"):
            return self._hits.match(self._state(request).hit, num_computed_tokens, len(self._accepted))
        return Offer(0, Reason.NO_ANSWER)

    def _waits_for_reserved(self, request: "Request") -> bool:
        """Whether a request whose load has failed must wait, because it does not fit beside the blocks that abandoned loads hold.

        vLLM admits nobody behind a request that finds no room, but it passes over a request that is told to ask later.
        """
        needed = min(self._plan.begun(request.num_tokens), self._plan.max_blocks_per_request)
        if self._ledger.may_hit(request.request_id) or needed + self._ledger.reserved < self._plan.num_blocks:
            return False
        writes.clear_failed_load_flag(request)
        return True

    def admitted(self, request: "Request", num_external_tokens: int) -> None:
        """`AdmitCompute` or `AdmitLoad`: vLLM has allocated the request's blocks.

        `num_external_tokens` shall be loaded. That may be any number up to the answer of `match`.
        """
        if num_external_tokens > 0:
            self.blocks.free_unread(request)
        state = self._state(request)
        load = self._hits.accept(state.hit, num_external_tokens, self.blocks.tables)
        self.confirmed.admitted(request)
        self._weights.admitted(request, has_load=load is not None)
        if state.is_handover and load is None and self._distrusts_handovers:
            self.confirmed.distrust_handover(request)
        self._note_media(request)  # a streaming-input session may have new media
        if self._handed_over_media.are_in(request):
            self.confirmed.reads_handed_over_media(request)
        admission = self._admissions.current(request)
        if request.resumable and self._may_resume_wrongly(admission):
            self.confirmed.dropped_token(request)
        # Without computed tokens, the request has new blocks: it is new, was preempted, or has loaded nothing.
        if request.num_computed_tokens == 0 or admission is None:
            admission = self._begin_generation(state)
            self.observer.begin_generation(request, self.blocks.table, num_external_tokens)
        if load is not None:
            admission.first_own = load.first
            self._accepted.append(load)
            self.observer.accept_load(request.request_id, load.tokens, load.on_disk)
        self._upkeep.admitted(state, load)

    def _may_resume_wrongly(self, admission: Admission | None) -> bool:
        """Whether a streaming-input session may go on with KV that does not fit its tokens (contract G37).

        vLLM rewinds neither a draft nor a recurrent state. It also forgets which state the accepted draft tokens have left.
        """
        went_further = admission is None or admission.planned > admission.request.num_computed_tokens
        has_wrong_state = self._plan.recurrent and (went_further or self._plan.has_draft)
        return bool(self._plan.ahead or has_wrong_state)

    def _begin_generation(self, state: RequestState) -> Admission:
        if earlier := self._admissions.get(state.request.request_id):
            self._end_admission(earlier)
        admission = self._admissions.begin(state)
        self._ledger.begin_generation(admission.request_id)
        self._saves.begin(admission)
        return admission

    # -- plan a step -------------------------------------------------------

    def build_step(self, output: "SchedulerOutput") -> StepPlan:
        """The plan of a step: the end of `Compute`, `AdmitCompute`, `AdmitLoad`, `SiblingLoads` and `EmptyStep`.

        Every step follows the weights and awaits its confirmation. A quiet step (see `Part`) needs nothing else.
        """
        forward = bool(output.num_scheduled_tokens)
        if forward:  # an empty step may come in the middle of an update, or while the ranks sleep
            self._follow_weights(admitting=False)
        self.observer.begin_step(output, self._clock)
        tokens = output.total_num_scheduled_tokens
        is_quiet = tokens == self._quiet_tokens and not (output.preempted_req_ids or output.has_sync_kv_loads)
        loads, saves, early_loads, samples, prefetches = _NO_WORK if is_quiet else self._find_work(output)
        verdicts = self.confirmed.begin_step(output, saves)
        cancelled = (*self._cancelled, *verdicts.refused)
        self._cancelled.clear()
        discard = (*self._saves.discard, *self._suspects.discard)
        if discard:
            self._saves.discard, self._suspects.discard = [], []
        if not is_quiet:
            has_work = self.has_open_jobs() or any(part.has_work for part in self._polled_parts)
            self._quiet_tokens = None if has_work else tokens
        return StepPlan(
            namespace=self._agreement,
            jobs=(*loads, *saves),
            cancelled=cancelled,
            discard=discard,
            forward=forward,
            samples=samples,
            uses=self._upkeep.take_uses(),
            confirmed=tuple(verdicts.confirmed),
            prefetches=prefetches,
            step=self.confirmed.marks.last_step if self.early_loads.are_possible else 0,
            early_loads=early_loads,
            # `StartsAtBind`: the forward of a load's own step never uses the targets (contract G1).
            loads_at_bind=bool(loads) and self._engine.facts.is_only_connector,
        )

    def _wake(self) -> None:
        self._quiet_tokens = None

    def _find_work(self, output: "SchedulerOutput") -> _Work:
        """Start new lookups, end the generations of preempted requests, and make this step's jobs.

        A preempted id ends its generation only if the generation is older than the preemption. After a reset, vLLM
        admits a request again in the same step that lists the request as preempted (contract G7).
        """
        self._engine.resume_admissions()  # only `match` stops them, and no step after `match` is quiet
        now = self._clock()
        prefetches = None
        with self._contained("lookups"):
            self._hits.new_step(output.total_num_scheduled_tokens)
            prefetches = self._hits.prefetches.take(now)
        for request_id in output.preempted_req_ids or ():
            admission = self._admissions.get(request_id)
            if admission is not None and admission.is_preempted:
                self._end_generation(admission, "preempted")
        if output.has_sync_kv_loads:  # kvledger itself never loads within a step
            self._sibling_loads()
        loads = self._emit_loads(now) if self._accepted else []
        saves = self._emit_saves(output, now, has_loads=bool(loads))
        tails, unproven = self._saves.ends.take()
        saves += tails
        self._upkeep.scheduled(output, saves, self._admissions)
        if loads or saves or unproven:
            self.observer.step([*loads, *saves, *unproven], now)
        samples = self._choose_samples(output) if self._replication_check.has_work else ()
        saves, dropped = self._replication_check.sort(saves)
        if dropped or unproven:
            self._drop([*dropped, *unproven])
        early_loads = self.early_loads.among(loads, output, previous_in_flight=self.confirmed.awaits_output)
        return _Work(loads, saves, early_loads, samples, prefetches)

    def _emit_saves(self, output: "SchedulerOutput", now: float, *, has_loads: bool) -> list[Job]:
        if Kind.STORE in self._stopped_kinds:
            self._saves.pending.clear()
            return []
        if self._write_back is None:
            return self._saves.emit(output, now)
        self._cancelled += self._write_back.begin_step(output)
        saves = self._saves.emit(output, now)
        # Other empty steps only wait for transfers. New pins would keep an idle engine busy, and delay a reset.
        if output.num_scheduled_tokens or has_loads or output.finished_req_ids:
            saves += [self._suspects.with_cached(job, range(len(job.hashes))) for job in self._write_back.emit(now)]
        return saves

    def _sibling_loads(self) -> None:
        if Kind.STORE not in self._stopped_kinds and not self._ledger.mute:
            self.observer.faults.record("another connector loads", SIBLING_LOADS)
        self._ledger.sibling_loads()

    def _choose_samples(self, output: "SchedulerOutput") -> tuple[tuple[int, int], ...]:
        chosen: list[tuple[int, int]] = []
        for request_id, scheduled in output.num_scheduled_tokens.items():
            if (admission := self._admissions.get(request_id)) is not None:
                chosen += self._replication_check.choose(admission.request, scheduled, self.blocks.tables(request_id))
        return tuple(chosen)

    def _drop(self, saves: Sequence[Job]) -> None:
        """End saves that were never sent to the ranks, by making up each rank's `RankDrop` report."""
        for job in saves:
            self.blocks.stop_watching(job.job_id)
        ranks = tuple(range(self._plan.num_ranks))
        reports = [Report(job.job_id, ranks, Result.DROPPED, tuple(range(len(job.hashes)))) for job in saves]
        self.apply_reports(reports)

    def _emit_loads(self, now: float) -> list[Job]:
        accepted, self._accepted, jobs = self._accepted, [], []
        for load in accepted:
            job = self._ledger.emit_load(load.request.request_id, load.blocks, load.names, now=now, forms=load.forms)
            if tiers := load.tiers:
                job = replace(job, from_disk=tuple(tiers), tiers=tuple(tiers.values()), copy_up=self._not_saved(load))
            self._hits.emitted(load, job)
            if state := self._requests.get(load.request):
                state.last_load = job
            self.observer.emit_load(load.request, job, load.indices, load.tokens)
            jobs.append(job)
        return jobs

    def _not_saved(self, load: AcceptedLoad) -> frozenset[int]:
        """The positions that the ranks shall copy from a tier into the store's memory themselves (`Job.copy_up`).

        A later save brings the other positions there. After a prefetch, or without a master, such a save would copy KV
        blocks in vain.
        """
        has_memory = self._lookups is not None and self._lookups.memory_answers
        may_save = Kind.STORE not in self._stopped_kinds and self._saves.saves_prompt(load.request)
        if load.was_prefetched or not (has_memory and may_save):
            return frozenset(load.tiers)
        if not self._plan.slides:
            return frozenset()
        # The request's first step overwrites a loaded state, and fills a tail.
        saved = [position for position, index in enumerate(load.indices) if not self._plan.place(index)[0].slides]
        return frozenset(load.tiers).difference(saved)

    # -- apply a step's output and the ranks' reports ----------------------

    def step_ended(self, output: "SchedulerOutput | None") -> None:
        """The output of this schedule has arrived; None stands for the oldest schedule. Call this before `apply_reports`."""
        self.confirmed.end_step(output)
        if output is not None and output.scheduled_new_reqs:
            self._weights.step_ended(output)

    def loads_ended(self, finished: Collection[str], failed: Collection[str], bad_blocks: Collection[int]) -> None:
        """Note the results of all connectors' loads: request ids, and the blocks that did not arrive."""
        if finished or failed or bad_blocks:
            self.confirmed.loads_ended(finished, failed, bad_blocks)

    def compare_copies(self, samples: Sequence[Sample]) -> None:
        """Compare this step's samples from ranks with replicated KV. If they differ, the engine stops all saves and loads."""
        if not samples:
            return
        known_before = self._replication_check.difference
        self._replication_check.answer(samples)
        if self._replication_check.difference and not known_before:
            self._stopped_kinds = frozenset(Kind)
            self.heard_problems.lasting.add(cache_state.RANKS_DIFFER)
            meaning = (
                f"{self._replication_check.difference}, although vLLM's configuration replicates their KV. This engine has "
                "saved nothing of that group, and neither saves nor loads any more. Restart it with "
                "store_copies_once: false, and report the model"
            )
            self.observer.faults.record(NOT_REPLICATED, meaning, level=logging.ERROR)

    def found_nan(self, nan_blocks: Iterable[tuple[int, int]]) -> None:
        """The saves in which ranks have found NaN, each with the block's position. Call this before `apply_reports`."""
        for job_id, position in nan_blocks:
            self._saves.found_nan(job_id, position)

    def found_suspects(self, suspect_saves: Iterable[tuple[int, Sequence[int]]]) -> None:
        """The saves that ranks have dropped, each with the positions of its suspect blocks. Call this before `apply_reports`."""
        for job_id, positions in suspect_saves:
            self._suspects.noted(job_id, positions)

    def time_loads(self, load_seconds: Iterable[tuple[int, float]]) -> None:
        """The time that ranks have needed for the loads which they report with this step."""
        for job_id, seconds in load_seconds:
            self._hits.took(job_id, seconds)

    def apply_reports(
        self, reports: Iterable[Report], copied: Iterable[Copied] = (), abandoned: Iterable[Abandoned] = ()
    ) -> None:
        """`UpdateFromOutput`: `ApplyAbandoned`, `ApplyCopied` and `ApplyReport` for all that the ranks say with this step."""
        now = self._clock()
        released: list[Released] = []
        for load in abandoned:
            self._reserve(load)
        for word in copied:
            self._ledger.apply_copied(word, now)
            self.observer.apply_copied(word)
            released += self._take_released()
        for report in reports:
            settled = self._ledger.apply_report(report, now)
            self.observer.apply_report(report, settled, now)
            released += self._take_released()
            if settled is not None and not settled.abandoned:
                self._settle(settled)
        if released:
            self.blocks.release(released)
            if self._write_back is not None:
                self._write_back.released(released)
            self._saves.order.released(released)

    def _reserve(self, word: Abandoned) -> None:
        """Keep the blocks of an abandoned load from being reused, because late bytes may still arrive in them.

        vLLM frees the request's blocks only after this hook (contract L-06), so nobody can get them in between.
        """
        failed = self._ledger.apply_abandoned(word)
        if failed is not None:
            self.blocks.pin([failed.job], whole=False)
            self.observer.apply_abandoned(word)
            self._loaded(failed)

    def _loaded(self, settled: Settled) -> None:
        load = self._hits.loaded(settled)
        if load is not None and (state := self._requests.get(load.request)):
            self._upkeep.loaded(state, settled)

    def _take_released(self) -> list[Released]:
        released = self._ledger.take_released()
        if released:
            self._saves.check_release(released)
            self.observer.release(released)
        return released

    def _settle(self, settled: Settled) -> None:
        self._ended_jobs += 1
        if settled.job.kind is Kind.LOAD:
            self._loaded(settled)
            return
        if settled.result is not Result.DROPPED:
            self.heard_problems.last_save = settled.result
        self._upkeep.saved(settled, self._admissions.get(settled.request_id))
        self._hits.saved(settled.job)
        if removed := self._saves.settle(settled):
            self._forget(removed, self._clock(), removed)

    def _forget(self, hashes: Sequence[bytes], asked_at: float, gone: Sequence[bytes]) -> None:
        """`Relearned`: count `hashes` as not stored, so that they are saved again. The store certainly lacks those in `gone`.

        The others are forgotten as a precaution: a second check is cheap, but a gap in a prefix ends its hit.
        """
        self._ledger.forget_known(hashes)
        self.observer.forget(hashes, asked_at, gone)

    def lose(self, kinds: frozenset[Kind]) -> None:
        """A rank will never run such jobs again. A block needs every rank, so no more such jobs are made."""
        for kind in sorted(kinds - self._stopped_kinds, key=str):
            meaning = "a rank cannot run them any more, see its log; restart vLLM"
            self.observer.faults.record(f"no more {kind.value} jobs", meaning, level=logging.ERROR)
            self.heard_problems.lasting.add(cache_state.THREAD_DOWN)
        self._stopped_kinds |= kinds

    # -- end a request -----------------------------------------------------

    def ended_within_block(self, request: "Request", states: Handed) -> None:
        """vLLM aborts a request whose prompt has ended within a block. vLLM frees the blocks right after this call."""
        if Kind.STORE not in self._stopped_kinds and (admission := self._admissions.current(request)):
            self._saves.emit_handed(admission, states, self._clock())

    def receipt(self, request: "Request") -> dict[str, Any] | None:
        """The receipt that vLLM returns in the response's `kv_transfer_params`, if any. Call this after `finished`."""
        return self._upkeep.take_receipt(request)

    def finished(self, request: "Request") -> None:
        """`Finish` and `Abort`. The request's jobs run on and keep their pins; only a queued load is cancelled."""
        self._quiet_tokens = None
        state = self._requests.pop(request, None) or RequestState(request)
        if self.confirmed.is_loading(request):
            writes.uncount_loaded_answer(request)
        last_saves = []
        if Kind.STORE not in self._stopped_kinds and (admission := self._admissions.current(request)):
            last_saves = self._saves.finished(admission, self._clock())
        self._upkeep.finished(state, last_saves)
        admission = self._admissions.get(request.request_id)
        if admission is not None and admission.state is state:
            if (load := self._ledger.open_load(request.request_id)) is not None:
                self._cancelled.append(load)
            self._end_generation(admission, "finished")
        else:
            self.observer.end_request(request.request_id)
        self._hits.ended(state.hit)
        self.confirmed.finished(request)
        self._ledger.end_request(request.request_id)
        self._weights.finished(request)

    def _end_generation(self, admission: Admission, why: str) -> None:
        self._end_admission(admission)
        self.observer.end_generation(admission.request_id, why)
        self._ledger.end_generation(admission.request_id)

    def _end_admission(self, admission: Admission) -> None:
        """Every admission ends here."""
        del self._admissions[admission.request_id]
        self._saves.end(admission)

    # -- resets and new weights --------------------------------------------

    def reset(self, *, refused: bool) -> bool:
        """`Reset`, or `ResetRefused` if vLLM kept its prefix cache. False if any request may go on with the old KV."""
        epoch = self._weights.epochs.reset(refused=refused, mute=self._ledger.mute)
        if epoch == (self._ledger.epoch, self._ledger.mute):  # like a reset that spares the connector
            return not refused
        loading = self._begin_epoch(epoch)
        return not loading and not refused

    def _before_reset(self) -> None:
        """vLLM is about to reset its prefix cache. Unlike `reset`, this also runs if the caller does not reset the connector."""
        self._weights.hint()
        self._saves.release_windows()

    def _after_reset(self, is_empty: bool) -> None:
        if is_empty:
            self.observer.cache_emptied()
            self._forget_deferred()
        elif self._engine.has_core:
            self.reset_refused()

    def reset_refused(self) -> None:
        """vLLM has refused a reset. If only transfers were in its way, evict all cached blocks anyway.

        Trainers ignore a refusal, so the transfers would otherwise keep KV of the old weights in the cache.
        """
        if not any(request.num_computed_tokens for request in self._requests):
            self.blocks.evict_all()

    def _before_rank_call(self, method: object, arguments: tuple[Any, ...]) -> bool:
        may_matter = self._weights.before_call(method, arguments)
        if self._write_back is not None and may_matter and may_discard_kv(name_of(method)):
            self._write_back.forget()  # a trainer may call the ranks without a reset, so the blocks keep their hashes
        return may_matter

    def _forget_deferred(self) -> None:
        if self._write_back is not None:
            self._write_back.forget()

    def _follow_weights(self, *, admitting: bool) -> None:
        if epoch := self._weights.follow(self._ledger, admitting=admitting):
            self._begin_epoch(epoch)

    def _begin_epoch(self, epoch: Epoch) -> set[str]:
        self._quiet_tokens = None
        loading = self._ledger.reset(epoch.name, refused=epoch.mute)
        for admission in list(self._admissions.values()):
            if admission.request_id not in loading:
                self._end_admission(admission)
        self._forget_deferred()
        self._hits.reset()
        self._upkeep.retention.reset(self._ledger.epoch)
        self.observer.reset(loading, self._clock())
        return loading

    # -- what vLLM and others ask ------------------------------------------

    def has_pending_block_frees(self) -> bool:
        """`HasPendingBlockFrees`: whether saves will soon free blocks. vLLM then waits instead of `PreemptForSpace`."""
        blocks = self.blocks.pool.blocks
        return self._ledger.has_pending_frees(lambda b: int(blocks[b].ref_cnt), self._clock())

    def holds_blocks(self) -> bool:
        """Whether the end of a transfer may free blocks."""
        return self._ledger.has_open_jobs() and self.blocks.are_in_use()

    def has_open_jobs(self) -> bool:
        """`HasPendingPushWork`: whether the ranks owe an answer or must be told something.

        While this holds, vLLM makes steps even without requests (`EmptyStep`).
        """
        has_news = self._has_discards() or self._upkeep.has_uses or self._hits.prefetches.have_news
        return self._ledger.has_open_jobs() or has_news or self._replication_check.awaits_samples

    def _has_discards(self) -> bool:
        return bool(self._saves.discard or self._suspects.discard)

    def _most_saved(self, request: "Request") -> int:
        return 0 if Kind.STORE in self._stopped_kinds or self._ledger.mute else self._saves.most_tokens(request)

    def view(self) -> SideView:
        saving = frozenset(admission.request_id for admission in self._saves.pending)
        marks = self.confirmed.marks.view()
        return SideView(self._ledger.view(), self._hits.waiting(), len(self._admissions), saving, marks)

    def cache_problems(self) -> set[cache_state.Problem]:
        """All that keeps the cache from working fully now."""
        problems = self.heard_problems.present()
        problems.update(problem for tier in self.tiers if (problem := tier.problem(writes=False)))
        if self._lookups is not None:
            problems |= self._lookups.problems()
        if cache_state.NOT_JOINED in problems:  # this explains why saves find the store unavailable
            problems.discard(cache_state.UNAVAILABLE)
        if self._ledger.mute:
            problems.add(cache_state.MUTED)
        if self.sharing.is_isolated(has_own_epoch=self._weights.epochs.is_isolated):
            problems.add(cache_state.ISOLATED)
        return problems

    def snapshot(self) -> dict[str, Any]:
        never = sorted(kind.value for kind in self._stopped_kinds)
        own = {"never": never, "loads_declined": self._hits.declined, "namespace": self.keys.namespace}
        lookups = self._lookups.snapshot() if self._lookups is not None else {}
        return self.observer.snapshot() | own | {"lookups": lookups} | cache_state.for_snapshot(self.cache_problems())

    def telemetry(self) -> Figures:
        """News for vLLM's stats; empty in most steps. vLLM asks once at the end of each step."""
        self.observer.end_step(self._clock)
        if not (self.meter.on and self.meter.is_due(busy=len(self._admissions) > 0 or self._ledger.has_open_jobs())):
            return {}
        with self._contained("metrics, events or recording"):
            of_lookups = self._lookups.readings() if self._lookups is not None else {}
            figures = self.observer.telemetry(of_lookups, self._hits.declined, self._clock())
            figures |= self._state_gauge.news(self.cache_problems())
            return figures | self.sharing.news(self._ledger.epoch, has_own_epoch=self._weights.epochs.is_isolated)
        return {}

    def close(self) -> None:
        """End the lookup thread and its client, within a time limit."""
        deadline = real_time() + shutdown_budget_s(self._settings.shutdown_timeout_s)
        self._upkeep.close()
        self._sweeps.close()
        if self._write_back is not None:
            self._write_back.close()
        self.save_limit.close()
        if self._lookups is not None:
            self._lookups.close(self._settings.shutdown_timeout_s)
            self._lookups = None
        for tier in self.tiers:
            tier.close(max(0.0, deadline - real_time()))
        self.observer.close()

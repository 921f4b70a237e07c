"""The scheduler side behind vLLM's hooks: translates vLLM's objects for the ledger and its decisions back. One thread.

Hook → action: `on_new_request`, `get_num_new_matched_tokens` → lookup; `update_state_after_alloc` → `BeginGeneration`;
`build_connector_meta` → `EndGeneration` of preempted requests, `SiblingLoads`, `EmitLoad`, `EmitStore`; `update_connector_output` →
`ApplyCopied`, `ApplyAbandoned`, `ApplyReport`; `request_finished` → `EndGeneration`; `reset_cache` → `Reset`, `ResetRefused`.
"""

import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from kvledger.cache.groups import GroupPlan
from kvledger.cache.samples import Sample
from kvledger.clock import real_clock, real_time
from kvledger.identity.adapters import Adapters
from kvledger.identity.changes import Changes
from kvledger.identity.media import Media
from kvledger.identity.names import BlockNames
from kvledger.identity.old_media import OldMedia
from kvledger.identity.ranks import Ranks
from kvledger.keys import KeySpace
from kvledger.mooncake.master_metrics import Space
from kvledger.observe.meter import Figures, Meter
from kvledger.observe.observer import Observer
from kvledger.observe.savings import TokenTime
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
    Use,
)
from kvledger.protocol.views import SideView
from kvledger.scheduler._legacy import OldSchedulerCalls
from kvledger.scheduler.accounts import Accounts
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.confirmed import ConfirmedBlocks
from kvledger.scheduler.conversations.superseder import Superseder
from kvledger.scheduler.conversations.turns import Turns, TurnState
from kvledger.scheduler.copy_check import NOT_COPIES, CopyCheck
from kvledger.scheduler.early_loads import EarlyLoads
from kvledger.scheduler.epochs import Epoch, Epochs, ToldVersion
from kvledger.scheduler.lookup.hits import LATER, AcceptedLoad, Hits, Offer
from kvledger.scheduler.lookup.overtaking import Room
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.lookup.rechecks import EVERY_S
from kvledger.scheduler.lookup.request_lookups import RequestLookups
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.no_local_cache import NoLocalCache, NumberedMedia
from kvledger.scheduler.receipts import drop_earlier_receipt
from kvledger.scheduler.record.facts import EngineFacts
from kvledger.scheduler.record.key import RecordKey
from kvledger.scheduler.record.prefills import Prefills
from kvledger.scheduler.record.requests import RequestRecord
from kvledger.scheduler.request_options import Options
from kvledger.scheduler.request_state import Admission, RequestState
from kvledger.scheduler.retention.requests import Retention
from kvledger.scheduler.saves import Handed, Saves
from kvledger.scheduler.uses import Uses
from kvledger.settings.config import Settings
from kvledger.tiers.watched import WatchedTier
from kvledger.vllm_glue import reach
from kvledger.vllm_glue.shutdown import shutdown_budget_s

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

__all__ = ["SchedulerSide"]

SIBLING_LOADS = (
    "a connector beside kvledger loads KV within a step, and vLLM may keep what did not arrive; nothing is stored "
    "until the local prefix cache has been reset. Give this engine a connector that loads while requests wait"
)


class _Work(NamedTuple):
    """The parts of a `StepPlan` that a quiet step lacks."""

    loads: Sequence[Job] = ()
    stores: Sequence[Job] = ()
    early_loads: tuple[int, ...] = ()
    samples: tuple[tuple[int, int], ...] = ()
    prefetches: Prefetches | None = None


_NO_WORK = _Work()


class SchedulerSide(OldSchedulerCalls):
    """Everything that runs in vLLM's EngineCore process."""

    def __init__(
        self,
        *,
        settings: Settings,
        plan: GroupPlan,
        keys: KeySpace,
        ledger: Ledger,
        lookups: LookupService | None,
        may_save: bool,
        decoded_only: bool = False,
        recorder: TraceRecorder | None,
        clock: Callable[[], float],
        meter: Meter | None = None,
        recheck_s: float = EVERY_S,
        no_local_cache: NoLocalCache | None = None,
        from_old_store: Callable[[Sequence[bytes]], Sequence[bytes] | None] | None = None,
        steps_in_flight: int = 1,  # noqa: ARG002 - programs for 0.1 give it
    ) -> None:
        self._from_old_store = from_old_store
        """Only programs for 0.1 give this. It names the loaded blocks that shall be stored again."""
        self._settings = settings
        self._plan = plan
        self.keys = keys
        self._agreement = keys.agreement
        self._ledger = ledger
        self._lookups = lookups
        self._client = lookups.client if lookups is not None and settings.enable_lookup else None
        """For leases, removals and records. An engine that only saves uses its lookup thread for rechecks alone."""
        self._clock = clock
        self._never = frozenset[Kind]() if may_save else frozenset({Kind.STORE})
        """Kinds of jobs that are not made: by role, because a rank cannot run them any more, or after `CopyCheck`."""
        self.meter = meter or Meter(clock)
        self.observer = Observer(ledger, self.meter, recorder, lambda request: names.of(request))  # noqa: PLW0108
        media = None if settings.trust_media_names else Media(self.observer.faults)
        if no_local_cache is not None and no_local_cache.numbers_media:
            media = NumberedMedia(self.observer.faults)
        self.adapters = Adapters()
        self._names = names = BlockNames(plan, self.adapters, media)
        self.blocks = Blocks(plan, get_hashes=no_local_cache is None)
        options = Options(self.observer.faults)
        self.version = ToldVersion()
        self.epochs = Epochs(
            settings.training_run,
            self.version,
            self.observer.faults,
            fixed=settings.fixed_weights,
            outdate=self._outdate,
        )
        self.changes = Changes(self.adapters, self.epochs, self.observer.faults, self._outdate_adapters)
        self.old_media = OldMedia()
        self.sharing = Sharing(keys)
        self._requests: dict[Request, RequestState] = {}
        self._admissions = Admissions()
        self.confirmed = ConfirmedBlocks(self.blocks, self.observer.faults)
        self.early_loads = EarlyLoads()
        self.hears_of_outputs = False
        """Whether the caller calls `step_ended` and `loads_ended`. The hooks of an earlier program do not."""
        if plan.groups:
            self.blocks.watcher = self.confirmed
        self._copy_check = CopyCheck(plan, keys.group_of)
        self._turns = Turns(plan, names, options, decoded=settings.save_decode_cache)
        self._retention = Retention(
            settings=settings,
            plan=plan,
            keys=keys,
            turns=self._turns,
            options=options,
            client=self._client,
            faults=self.observer.faults,
            clock=real_clock(clock),
        )
        self._saves = Saves(
            plan=plan,
            ledger=ledger,
            blocks=self.blocks,
            names=names,
            options=options,
            admissions=self._admissions,
            confirmed=self.confirmed,
            observer=self.observer,
            prompts=not decoded_only,
            decoded=settings.save_decode_cache,
            soft_pin=self._retention.soft_pin,
            saves_ends=recorder is None,  # a recording, like the main model, knows only the jobs of steps
            no_local_cache=no_local_cache,
        )
        self._saves_prompts = may_save and not decoded_only  # the prefill engine sees each turn of a decode engine
        self.tiers: Sequence[WatchedTier] = ()
        self.superseder: Superseder | None = None
        self._uses: Uses | None = None
        self._record: RequestRecord | None = None
        asked = None
        if lookups is not None:
            asked = RequestLookups(
                settings=settings,
                plan=plan,
                names=names,
                options=options,
                ledger=ledger,
                lookups=lookups,
                clock=clock,
                is_cached=self.blocks.is_cached,
                recheck_s=recheck_s,
            )
        self._hits = Hits(
            settings=settings,
            plan=plan,
            ledger=ledger,
            lookups=asked,
            clock=clock,
            meter=self.meter,
            forget=self._forget,
            form=keys.form,
            token_s=lambda: self.observer.token_time.seconds,
            shares_loads=no_local_cache is None,
        )
        self._accounts = Accounts(plan, options, self.epochs, self.observer, clock, logs=settings.log_requests)
        self._contained = self.observer.faults.contained
        self._is_by_priority = False
        self._stop_admissions: Callable[[], Callable[[], None]] | None = None
        self._resume_admissions: Callable[[], None] | None = None
        self._arrivals = itertools.count()
        self._accepted: list[AcceptedLoad] = []
        self._cancelled: list[int] = []
        self._quiet_tokens: int | None = None
        """A step with so many tokens is quiet. None if the next step may have work."""

    def use_tiers(self, tiers: Sequence[WatchedTier]) -> None:
        """Begin the upkeep of the store's memory and of these tiers. Call this before the first request."""
        self.tiers = tiers
        if self._plan.slides and (self._saves_prompts or self._lookups is not None):
            writable = [watched.tier for watched in tiers if watched.tier.is_writable]
            self.superseder = Superseder(self._plan, self.keys, writable, self.meter, self.observer.faults)
        if self._plan.groups and (tiers or self.superseder):
            superseder = self.superseder if self._saves_prompts else None
            self._uses = Uses(self._ledger, self.keys.form, superseder, has_keepers=bool(tiers))

    def watch_ranks(self, ranks: Ranks, vllm_config: "VllmConfig") -> None:
        """These ranks have just loaded the model."""
        if not self._plan.groups:
            ranks.obstacle = "this engine neither saves nor loads"
        elif self._settings.read_weights:
            ranks.start()
        self.blocks.watch_resets(before=self.changes.hint, refused=self.reset_refused)
        self.epochs.started(ranks)
        self.changes.started(vllm_config, ranks, self._settings.read_only_calls)

    def hear_of_space(self, read_space: Callable[[], Space | None]) -> None:
        """The master tells how full its memory is, so superseded states can leave that memory in time."""
        if self.superseder is not None and self._client is not None:
            self.superseder.use_memory(self._client, read_space)

    def record_requests(self, directory: Path, read_space: Callable[[], Space | None]) -> None:
        """For `kvledger explain` and `kvledger plan`."""
        if self._record is not None:
            return
        disks = [watched.tier for watched in self.tiers if watched.tier.is_disk]
        facts = EngineFacts(
            self._settings, self._plan, self.keys, self._client, read_space, disks, has_cache=self.blocks.get_hashes
        )
        self._accounts.are_for_all = True
        key = RecordKey(self._settings, self.keys, self._client, self.tiers, directory)
        prefills = Prefills(self._plan, self.adapters, self._most_saved)
        faults = self.observer.faults
        self._record = RequestRecord(
            directory, self._plan, self.keys, self._turns, facts, faults, prefills=prefills, current_key=key.current
        )

    def _most_saved(self, request: "Request") -> int:
        return 0 if Kind.STORE in self._never or self._ledger.mute else self._saves.most_tokens(request)

    def fit_to(self, steps_in_flight: int, places: int | None) -> None:
        """Facts of vLLM's scheduler. `places`: how many requests run at once; None unless it schedules by priority."""
        self.observer.token_time = TokenTime(steps_in_flight)
        self._is_by_priority = places is not None
        self._hits.overtaking.steps_in_flight = steps_in_flight

    def fit_queue(self, *, step_tokens: int, prefetch_blocks: int) -> None:
        """The most tokens of one step, and the budget of the prefetches."""
        self._hits.overtaking.step_tokens = step_tokens
        self._hits.prefetches.most_blocks = prefetch_blocks

    def watch_queue(
        self, *, free_places: Callable[[], int], stop_admissions: Callable[[], Callable[[], None]], loads_ahead: bool
    ) -> None:
        """vLLM's scheduler calls the hooks. See `reach.free_places`, `reach.stop_admissions` and `Overtaking.loads_ahead`."""
        blocks = self.blocks
        # Running requests need room to grow. With priorities, vLLM would serve a loaded hit before a more urgent request.
        never_spare = self._plan.num_blocks if self._is_by_priority else self._plan.num_blocks // 2

        def room() -> Room:
            free = blocks.pool.get_num_free_blocks()
            return Room(free_places(), free, spare_blocks=free - never_spare)

        self._hits.overtaking.room = room
        self._hits.overtaking.loads_ahead = loads_ahead
        self._stop_admissions = stop_admissions

    def _state(self, request: "Request") -> RequestState:
        """For a hook that tells of a request. The next step must then look for work."""
        self._quiet_tokens = None
        state = self._requests.get(request)
        if state is None:
            state = self._requests[request] = RequestState(request)
            by_priority = self._is_by_priority
            state.hit.order = (request.priority, request.arrival_time) if by_priority else (0, next(self._arrivals))
        return state

    def arrived(self, request: "Request") -> None:
        """vLLM has a new request. vLLM does not call this when a streaming-input session grows."""
        state = self._state(request)
        drop_earlier_receipt(request)
        self.changes.arrived(request)
        self._names.note(request)
        with self._contained("retention"):
            state.kept_prefix = self._retention.arrived(state.turn)
            if state.kept_prefix and (unsure := self._retention.without_lease(state.kept_prefix)):
                self._forget(unsure, self._clock(), ())  # a save checks these blocks, and stores what was evicted
        if Kind.LOAD not in self._never:
            with self._contained("lookups"):
                self._hits.arrived(state.hit)

    def may_load(self, request: "Request") -> bool:
        """Whether `match` may offer a hit. A miss under the old keys says nothing about new keys."""
        state = None if self.epochs.is_in_doubt else self._requests.get(request)
        with self._contained("lookups"):
            return Kind.LOAD not in self._never and self._hits.may_hit(request, state.hit if state else None)
        return False

    def match(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        """`ExternalHit`: the tokens of `Hits.match`, and whether the request must wait for their load."""
        tokens, reason, stops_queue = self._match(request, num_computed_tokens)
        if stops_queue and self._stop_admissions is not None:
            self._resume_admissions = self._resume_admissions or self._stop_admissions()
            return 0, False
        if tokens is None:
            return None, False
        self._turns.ask_for_shared_state(request, num_computed_tokens + tokens)
        self._accounts.offered(self._state(request), num_computed_tokens, tokens, reason)
        return tokens, tokens > 0

    def _match(self, request: "Request", num_computed_tokens: int) -> Offer:
        self._follow_weights(admitting=True)
        reserved = self._ledger.reserved
        if reserved and self._waits_for_reserved(request):
            return LATER
        if Kind.LOAD in self._never:
            if Kind.STORE not in self._never:
                with self._contained("lookups"):
                    self._hits.recheck(request, num_computed_tokens)
            return Offer(0, Reason.LOADS_STOPPED)
        if reserved and not self._ledger.may_reserve():
            return Offer(0, Reason.BLOCKS_RESERVED)
        with self._contained("lookups"):
            return self._hits.match(self._state(request).hit, num_computed_tokens, len(self._accepted))
        return Offer(0, Reason.NO_ANSWER)

    def _waits_for_reserved(self, request: "Request") -> bool:
        """Whether a request whose load failed does not fit beside the reserved blocks.

        vLLM admits nobody behind a request that finds no room, but it passes over a request that is told to ask later.
        """
        needed = min(self._plan.begun(request.num_tokens), self._plan.max_blocks_per_request)
        if self._ledger.may_hit(request.request_id) or needed + self._ledger.reserved < self._plan.num_blocks:
            return False
        reach.let_ask_later(request)
        return True

    def admitted(self, request: "Request", num_external_tokens: int) -> AcceptedLoad | None:
        """`AdmitCompute`, or `AdmitLoad` of so many tokens: any number up to the answer of `match`."""
        self._names.note(request)  # a streaming-input session may have new media
        if num_external_tokens > 0:
            self.blocks.free_unread(request)
        state = self._state(request)
        load = self._hits.accept(state.hit, num_external_tokens, self.blocks.tables)
        self.confirmed.admitted(request)
        if self.old_media.are_in(request):
            self.confirmed.reads_old_media(request)
        trusts_siblings = self.epochs.trusts_siblings and not self.adapters.written.has(request.lora_request)
        if load is None and not trusts_siblings:
            self.confirmed.distrust_load(request)
        admission = self._admissions.current(request)
        if request.resumable and self._may_resume_wrongly(admission):
            self.confirmed.dropped_token(request)
        # Nothing computed: a first admission, or one after a load of which nothing arrived (vLLM has freed its blocks).
        if request.num_computed_tokens == 0 or admission is None:
            admission = self._begin_generation(state)
            self.observer.begin_generation(request, self.blocks.table, num_external_tokens)
        if load is not None:
            admission.first_own = load.first
            self._accepted.append(load)
            self.observer.accept_load(request.request_id, load.tokens, load.on_disk)
        self._accounts.admitted(state, load)
        self.changes.admitted(request)
        return load

    def _may_resume_wrongly(self, admission: Admission | None) -> bool:
        """For a streaming-input session's next input (contract G37).

        vLLM rewinds neither a draft nor a recurrent state. It also forgets which state the accepted draft tokens have left.
        """
        went_further = admission is None or admission.planned > admission.request.num_computed_tokens
        has_wrong_state = self._plan.recurrent and (went_further or self._plan.has_draft)
        return bool(self._plan.ahead or has_wrong_state)

    def build_step(self, output: "SchedulerOutput") -> StepPlan:
        """The plan of a step: the end of `Compute`, `AdmitCompute`, `AdmitLoad`, `SiblingLoads` and `EmptyStep`.

        Every step follows the weights and awaits its confirmation. A quiet step (`_may_be_quiet`) needs nothing else.
        """
        if self._resume_admissions is not None:
            self._resume_admissions()
            self._resume_admissions = None
        forward = bool(output.num_scheduled_tokens)
        if forward:  # an empty step may come in the middle of an update, or while the ranks sleep
            self._follow_weights(admitting=False)
        self.observer.begin_step(output, self._clock)
        tokens = output.total_num_scheduled_tokens
        is_quiet = tokens == self._quiet_tokens and not (output.preempted_req_ids or output.has_sync_kv_loads)
        loads, stores, early_loads, samples, prefetches = _NO_WORK if is_quiet else self._find_work(output)
        verdicts = self.confirmed.begin_step(output, stores)
        stores = stores if self.hears_of_outputs else self._trust_step(output, stores)
        cancelled = (*self._cancelled, *verdicts.refused)
        self._cancelled.clear()
        discard, self._saves.discard = tuple(self._saves.discard), []
        if not is_quiet:
            self._quiet_tokens = tokens if self._may_be_quiet() else None
        return StepPlan(
            namespace=self._agreement,
            jobs=(*loads, *stores),
            cancelled=cancelled,
            discard=discard,
            forward=forward,
            samples=samples,
            uses=() if self._uses is None else self._take_uses(self._uses),
            holds_stores=self.hears_of_outputs,
            confirmed=tuple(verdicts.confirmed),
            prefetches=prefetches,
            step=self.confirmed.marks.last_step if self.early_loads.are_possible else 0,
            early_loads=early_loads,
            loads_at_bind=bool(loads) and self.early_loads.start_at_bind,
        )

    def _may_be_quiet(self) -> bool:
        """Whether this step leaves nothing for `_find_work`. Whatever waits for a later step must be listed here.

        Further steps with as many tokens are then quiet, until vLLM brings, admits, preempts or ends a request, or the
        epoch changes. No report can come meanwhile, because no job is open.
        """
        return not (
            self._saves.pending
            or self.has_open_jobs()
            or len(self._requests) != len(self._admissions)  # a request waits in vLLM's queue
            or (self._lookups is not None and self._lookups.unread_rechecks)
            or self._copy_check.wants_blocks
            or self._plan.recurrent  # vLLM may hand over a state in any step
        )

    def _find_work(self, output: "SchedulerOutput") -> _Work:
        """A preempted id ends its generation only if the generation is older than the preemption.

        After a reset, vLLM admits a request again in the same step that lists the request as preempted (contract G7).
        """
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
        if Kind.STORE in self._never:
            self._saves.pending.clear()
            stores = []
        else:
            stores = self._saves.emit(output, now)
        tails, unproven = self._saves.ends.take()
        stores += tails
        self._accounts.scheduled(output.num_scheduled_tokens)
        if self._plan.slides:
            self._note_first_hits(output)
        if loads or stores or unproven:
            self.observer.step([*loads, *stores, *unproven], now)
            if self._uses is not None:
                self._uses.emitted(stores)
        samples = self._choose_samples(output) if self._copy_check.wants_blocks else ()
        stores, dropped = self._copy_check.sort(stores)
        if dropped or unproven:
            self._drop([*dropped, *unproven])
        early_loads = self.early_loads.among(loads, output, previous_in_flight=self.confirmed.awaits_output)
        return _Work(loads, stores, early_loads, samples, prefetches)

    def _sibling_loads(self) -> None:
        if Kind.STORE not in self._never and not self._ledger.mute:
            self.observer.faults.record("another connector loads", SIBLING_LOADS)
        self._ledger.sibling_loads()

    def _trust_step(self, output: "SchedulerOutput", stores: Sequence[Job]) -> list[Job]:
        """Nobody will tell of this step's output, so the step counts as computed. Returns the stores that may start."""
        self.confirmed.end_step(output)
        refused = self.confirmed.marks.take_verdicts().refused
        self._drop([job for job in stores if job.job_id in refused])
        return [job for job in stores if job.job_id not in refused]

    def step_ended(self, output: "SchedulerOutput | None" = None) -> None:
        """The output of this schedule has arrived; by default, that of the oldest schedule. Call this before `apply_reports`."""
        self.confirmed.end_step(output)
        if output is not None and output.scheduled_new_reqs:
            self.changes.step_ended(output)

    def loads_ended(self, finished: Collection[str], failed: Collection[str], bad_blocks: Collection[int]) -> None:
        """What vLLM hears of the loads of all connectors: request ids, and the blocks that have not arrived."""
        if finished or failed or bad_blocks:
            self.confirmed.loads_ended(finished, failed, bad_blocks)

    def _note_first_hits(self, output: "SchedulerOutput") -> None:
        for new in output.scheduled_new_reqs:
            admission = self._admissions.get(new.req_id)
            if admission is not None and admission.state.turn.first_hit is None:
                admission.state.turn.first_hit = new.num_computed_tokens
                self._renew_state(admission.state.turn)

    def _renew_state(self, state: TurnState) -> None:
        """This cannot wait for the request's end, because a long answer outlasts the lease of its hit."""
        if self.superseder is not None and state.first_hit:
            with self._contained("noting a use"):
                turn = self._turns.of(state, state.request.num_tokens)
                if turn is not None and turn.resumed:
                    self.superseder.hit(turn, self._ledger.epoch)

    def _take_uses(self, uses: Uses) -> tuple[Use, ...]:
        if uses.are_ready:
            with self._contained("noting a use"):
                return uses.take()
        return ()

    def _choose_samples(self, output: "SchedulerOutput") -> tuple[tuple[int, int], ...]:
        chosen: list[tuple[int, int]] = []
        for request_id, scheduled in output.num_scheduled_tokens.items():
            if (admission := self._admissions.get(request_id)) is not None:
                chosen += self._copy_check.choose(admission.request, scheduled, self.blocks.tables(request_id))
        return tuple(chosen)

    def compare_copies(self, samples: Sequence[Sample]) -> None:
        """The ranks' samples of this step. If copies differ, the engine stores and loads nothing more."""
        if not samples:
            return
        known_before = self._copy_check.difference
        self._copy_check.answer(samples)
        if self._copy_check.difference and not known_before:
            self._never = frozenset(Kind)
            meaning = (
                f"{self._copy_check.difference}, although vLLM's configuration makes them copies. This engine has "
                "stored nothing of that group, and neither stores nor loads any more. Restart it with "
                "store_copies_once: false, and report the model"
            )
            self.observer.faults.record(NOT_COPIES, meaning, level=logging.ERROR)

    def found_nan(self, nan_blocks: Iterable[tuple[int, int]]) -> None:
        """The saves in which ranks have found NaN, each with the block's position. Call this before `apply_reports`."""
        for job_id, position in nan_blocks:
            self._saves.found_nan(job_id, position)

    def _drop(self, stores: Sequence[Job]) -> None:
        """`RankDrop` in the name of every rank, for store jobs that no rank has heard of."""
        for job in stores:
            self.blocks.stop_watching(job.job_id)
        ranks = tuple(range(self._plan.num_ranks))
        reports = [Report(job.job_id, ranks, Result.DROPPED, tuple(range(len(job.hashes)))) for job in stores]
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
        """For `Job.copy_up`. A save after a prefetch, or without a master, would copy KV blocks in vain.

        With a secret, a save would pin the blocks while it encrypts them again.
        """
        has_memory = self._lookups is not None and self._lookups.memory_answers
        may_save = Kind.STORE not in self._never and self._saves.saves_prompt(load.request)
        if load.was_prefetched or self.keys.secrets or not (has_memory and may_save):
            return frozenset(load.tiers)
        if not self._plan.slides:
            return frozenset()
        # The request's first step overwrites a loaded state, and fills a tail.
        saved = [position for position, index in enumerate(load.indices) if not self._plan.place(index)[0].slides]
        return frozenset(load.tiers).difference(saved)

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
            for admission, blocks in self._saves.order.released(released).items():
                self._hits.overtaking.keep_beginning(admission, blocks)

    def _reserve(self, word: Abandoned) -> None:
        """vLLM frees the request's blocks only after this hook (contract L-06), so nobody can get the targets in between."""
        failed = self._ledger.apply_abandoned(word)
        if failed is not None:
            self.blocks.pin([failed.job], whole=False)
            self.observer.apply_abandoned(word)
            self._loaded(failed)

    def _loaded(self, settled: Settled) -> None:
        if not self.hears_of_outputs and settled.current:
            bad_blocks = [settled.job.block_ids[position] for position in settled.bad]
            self.confirmed.loads_ended([settled.request_id], (), bad_blocks)
        load = self._hits.loaded(settled)
        if load is not None and (state := self._requests.get(load.request)):
            self._accounts.loaded(state, settled)

    def _take_released(self) -> list[Released]:
        released = self._ledger.take_released()
        if released:
            self._saves.check_release(released)
            self.observer.release(released)
        return released

    def _settle(self, settled: Settled) -> None:
        with self._contained("retention"):
            admission = self._admissions.get(settled.request_id)
            self._retention.settled(settled, admission.state.kept_prefix if admission else None)
        if self._uses is not None:
            self._uses.settled(settled)
        if settled.job.kind is Kind.LOAD:
            self._loaded(settled)
            if self._from_old_store is not None and (old := self._from_old_store(settled.job.hashes)):
                self._forget(old, self._clock(), ())
            return
        self._hits.saved(settled.job)
        if removed := self._saves.settle(settled):
            self._forget(removed, self._clock(), removed)

    def _forget(self, hashes: Sequence[bytes], asked_at: float, gone: Sequence[bytes]) -> None:
        """`Relearned`: the store lacks `gone`. The other hashes go too: a second check is cheap, a gap in a prefix is not."""
        self._ledger.forget_known(hashes)
        self.observer.forget(hashes, asked_at, gone)

    def lose(self, kinds: frozenset[Kind]) -> None:
        """A rank will never run such jobs again. A block needs every rank, so no more such jobs are made."""
        for kind in sorted(kinds - self._never, key=str):
            meaning = "a rank cannot run them any more, see its log; restart vLLM"
            self.observer.faults.record(f"no more {kind.value} jobs", meaning, level=logging.ERROR)
        self._never |= kinds

    def ended_within_block(self, request: "Request", states: Handed) -> None:
        """vLLM aborts a request whose prompt has ended within a block. vLLM frees the blocks right after this call."""
        if Kind.STORE not in self._never and (admission := self._admissions.current(request)):
            self._saves.emit_handed(admission, states, self._clock())

    def receipt(self, request: "Request") -> dict[str, Any] | None:
        """The parameters for the request's answer. Call this before `finished`."""
        return self._accounts.receipt(self._requests.get(request))

    def finished(self, request: "Request") -> None:
        """`Finish` and `Abort`. The request's jobs run on and keep their pins; only a queued load is cancelled."""
        self._quiet_tokens = None
        state = self._requests.pop(request, None) or RequestState(request)
        if self.confirmed.is_loading(request):
            reach.uncount_loaded_answer(request)
        last_saves = []
        if Kind.STORE not in self._never and (admission := self._admissions.current(request)):
            last_saves = self._saves.finished(admission, self._clock())
        self._note_turn(state, last_saves)
        admission = self._admissions.get(request.request_id)
        if admission is not None and admission.state is state:
            if (load := self._ledger.open_load(request.request_id)) is not None:
                self._cancelled.append(load)
            self._hits.overtaking.keep_beginning(admission, self._saves.order.beginning(admission))
            self._end_generation(admission, "finished")
        else:
            self.observer.end_request(request.request_id)
        self._hits.ended(state.hit)
        self.confirmed.finished(request)
        self._ledger.end_request(request.request_id)
        self.changes.finished(request)

    def _note_turn(self, state: RequestState, last_saves: Sequence[Job]) -> None:
        """Pass an ended request on to the parts that keep or count what it has used. Their order does not matter."""
        request = state.request
        if self._uses is not None:
            with self._contained("noting a use"):
                turn = self._turns.of(state.turn, request.num_computed_tokens)
                self._uses.finished(turn, state.last_load, last_saves)
        if self._record is not None:
            with self._contained("the record of requests"):
                self._record.add(request, self._names.hashes(request), self._ledger.epoch, state)
        with self._contained("retention"):
            self._retention.finished(state.kept_prefix)
        self._accounts.ended(state)

    def _begin_generation(self, state: RequestState) -> Admission:
        if earlier := self._admissions.get(state.request.request_id):
            self._end_admission(earlier)
        admission = self._admissions.begin(state)
        self._ledger.begin_generation(admission.request_id)
        self._saves.begin(admission)
        return admission

    def _end_generation(self, admission: Admission, why: str) -> None:
        self._end_admission(admission)
        self.observer.end_generation(admission.request_id, why)
        self._ledger.end_generation(admission.request_id)

    def _end_admission(self, admission: Admission) -> None:
        """Every admission ends here."""
        self._admissions.end(admission)
        self._saves.end(admission)

    def has_pending_block_frees(self) -> bool:
        """`HasPendingBlockFrees`: while this holds vLLM waits, else `PreemptForSpace`."""
        blocks = self.blocks.pool.blocks
        return self._ledger.has_pending_frees(lambda b: int(blocks[b].ref_cnt), self._clock())

    def holds_blocks(self) -> bool:
        """Whether the end of a transfer may free blocks."""
        return self._ledger.has_open_jobs() and self.blocks.are_in_use()

    def has_open_jobs(self) -> bool:
        """`HasPendingPushWork`: while this holds vLLM makes an `EmptyStep` even without requests."""
        has_news = bool(self._saves.discard) or (self._uses is not None and self._uses.are_ready)
        has_news |= self._hits.prefetches.have_news
        return self._ledger.has_open_jobs() or has_news or self._copy_check.awaits_samples

    def reset(self, *, refused: bool) -> bool:
        """`Reset`, or `ResetRefused` if vLLM kept its prefix cache. False if any request may go on with the old KV."""
        epoch = self.epochs.reset(refused=refused, mute=self._ledger.mute)
        if epoch == (self._ledger.epoch, self._ledger.mute):  # like a reset that spares the connector
            return not refused
        loading = self._begin_epoch(epoch)
        return not loading and not refused

    def reset_refused(self) -> None:
        """Trainers ignore a refusal. If no request has KV, only transfers have caused it, and they must not keep old KV alive."""
        if not any(request.num_computed_tokens for request in self._requests):
            self.blocks.evict_all()

    def _follow_weights(self, *, admitting: bool) -> None:
        self.changes.compare_adapters()
        if epoch := self.epochs.follow(self._ledger, admitting=admitting):
            self._begin_epoch(epoch)

    def _outdate(self) -> None:
        self.confirmed.marks.weights.outdate()
        self.old_media.outdate()

    def _outdate_adapters(self, paths: set[str]) -> None:
        self.confirmed.marks.weights.outdate_adapters(paths)
        self.old_media.outdate_adapters()
        self._hits.reset()  # the lookups have asked for the old names

    def _begin_epoch(self, epoch: Epoch) -> set[str]:
        self._quiet_tokens = None
        loading = self._ledger.reset(epoch.name, refused=epoch.mute)
        for admission in list(self._admissions):
            if admission.request_id not in loading:
                self._end_admission(admission)
        self._hits.reset()
        self._retention.reset(self._ledger.epoch)
        self.observer.reset(loading, self._clock())
        return loading

    def view(self) -> SideView:
        saving = frozenset(admission.request_id for admission in self._saves.pending)
        marks = self.confirmed.marks.view()
        return SideView(self._ledger.view(), self._hits.waiting(), len(self._admissions), saving, marks)

    def snapshot(self) -> dict[str, Any]:
        never = sorted(kind.value for kind in self._never)
        own = {"never": never, "loads_declined": self._hits.declined, "namespace": self.keys.namespace}
        lookups = self._lookups.snapshot() if self._lookups is not None else {}
        return self.observer.snapshot() | own | {"lookups": lookups}

    def telemetry(self) -> Figures:
        """News for vLLM's stats; empty in most steps. vLLM asks once at the end of each step."""
        self.observer.end_step(self._clock)
        if not (self.meter.on and self.meter.is_due(busy=len(self._admissions) > 0 or self._ledger.has_open_jobs())):
            return {}
        with self._contained("metrics, events or recording"):
            of_lookups = self._lookups.readings() if self._lookups is not None else {}
            figures = self.observer.telemetry(of_lookups, self._hits.declined, self._clock())
            return figures | self.sharing.news(self._ledger.epoch, private=self.epochs.alone)
        return {}

    def close(self) -> None:
        """End the lookup thread and its client, within a time limit."""
        deadline = real_time() + shutdown_budget_s(self._settings.shutdown_timeout_s)
        self._retention.close()
        if self._record is not None:
            self._record.close()
        if self.superseder is not None:
            self.superseder.close()
        if self._lookups is not None:
            self._lookups.close(self._settings.shutdown_timeout_s)
            self._lookups = None
        for tier in self.tiers:
            tier.close(max(0.0, deadline - real_time()))
        self.observer.close()

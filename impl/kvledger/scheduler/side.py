"""The scheduler side behind vLLM's hooks: translates vLLM's objects for the ledger and its decisions back. One thread.

Hook → action: `on_new_request`, `get_num_new_matched_tokens` → lookup; `update_state_after_alloc` → `BeginGeneration`;
`build_connector_meta` → `EndGeneration` of preempted requests, `SiblingLoads`, `EmitLoad`, `EmitStore`; `update_connector_output` →
`ApplyCopied`, `ApplyReport`; `request_finished` → `EndGeneration`; `reset_cache` → `Reset`, `ResetRefused`.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

from kvledger.cache.groups import GroupPlan
from kvledger.config import Settings
from kvledger.errors import ProtocolError
from kvledger.identity.adapters import Adapters
from kvledger.identity.names import BlockNames
from kvledger.keys import KeySpace
from kvledger.lookup.hits import Hits
from kvledger.lookup.pace import Stopwatch
from kvledger.lookup.rechecks import EVERY_S
from kvledger.lookup.request_lookups import RequestLookups
from kvledger.lookup.service import LookupService
from kvledger.observe import readings
from kvledger.observe.actions import Actions
from kvledger.observe.faults import Faults
from kvledger.observe.meter import Figures, Meter
from kvledger.observe.metrics import HITS_DECLINED, SCHEDULER
from kvledger.observe.trace import TraceRecorder
from kvledger.protocol import NO_BLOCK, Copied, Job, Kind, Ledger, LedgerView, Report, Settled, StepPlan
from kvledger.request_options import Options
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.epochs import Epochs, ToldVersion
from kvledger.scheduler.origins import Origins
from kvledger.scheduler.prompt_ends import Handed, PromptEnds
from kvledger.scheduler.siblings import Siblings

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

    from kvledger.observe.events import StoreEvents


@dataclass(frozen=True, slots=True, kw_only=True)
class SideView:
    """The scheduler side in the model's words: the ledger's state, and what is kept per request beside it."""

    ledger: LedgerView
    asked: frozenset[str]
    """Requests with a lookup of their own."""
    admitted: int
    """Admissions that are known."""
    saving: frozenset[str]
    """Requests that may have blocks left to store."""


class SchedulerSide:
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
    ) -> None:
        self._settings = settings
        self._plan = plan
        self._keys = keys
        self._lookups = lookups
        self._never = frozenset[Kind]() if may_save else frozenset({Kind.STORE})
        """Kinds of jobs that are not made: by role, or because a rank cannot run them any more."""
        self._decoded_only = decoded_only
        """Whether prompts are somebody else's to store."""
        self._clock = clock
        self._ledger = ledger
        self._actions = Actions(recorder, ledger)
        self._faults = Faults("scheduler")
        self._options = Options(self._faults)
        self._epochs = Epochs(settings.training_run, ToldVersion())
        self.meter = meter or Meter(clock)
        self._job_times = readings.JobTimes(self.meter)
        self._block_names = BlockNames(plan, Adapters())
        self._asked: RequestLookups | None = None
        if lookups is not None:
            self._asked = RequestLookups(
                settings=settings,
                plan=plan,
                names=self._block_names,
                options=self._options,
                ledger=ledger,
                lookups=lookups,
                clock=clock,
                is_cached=lambda block_hash: self.pool.get_cached_block(block_hash, [plan.steadiest.index]) is not None,
                recheck_s=recheck_s,
            )
        self._hits = Hits(
            settings=settings,
            plan=plan,
            ledger=ledger,
            lookups=self._asked,
            clock=clock,
            meter=self.meter,
            forget=self._forget,
        )
        self._stopwatch = Stopwatch(self._hits.pace, plan)
        self._computing: Request | None = None  # one of those that this step admits to compute
        self._admissions = Admissions()
        self._siblings = Siblings(plan)
        self.events: StoreEvents | None = None
        """Where vLLM publishes KV events: ours."""
        self._origins = Origins(lambda block_id: self.pool.blocks[block_id].block_hash) if plan.ahead else None
        self._accepted: list[tuple[Request, Sequence[int], Sequence[int], Sequence[bytes], tuple[int, ...]]] = []
        """Request, indices of the whole blocks, targets, names, and `Job.shards`."""
        self._cancelled: list[int] = []
        self._ends: PromptEnds | None = None
        if plan.tail_unit and may_save and not decoded_only:
            self._ends = PromptEnds(
                plan=plan,
                names=self._block_names,
                options=self._options,
                ledger=ledger,
                pin=self._pin,
            )
        self._saving: dict[str, None] = {}  # requests with blocks left to store, in admission order
        self._pool: BlockPool | None = None
        self._tables: Callable[[str], Sequence[Sequence[int]]] = lambda _: ()
        self._hit_tokens = 0
        self._loads_accepted = 0

    def bind_pool(self, pool: "BlockPool") -> None:
        """vLLM's GPU block pool, in which store jobs hold references."""
        self._pool = pool

    def bind_tables(self, tables: Callable[[str], Sequence[Sequence[int]]]) -> None:
        """How to look up vLLM's block tables of a request, one of each cache group."""
        self._tables = tables

    def block_table(self, request_id: str) -> Sequence[int]:
        """The request's blocks as they are now, over all groups that are stored."""
        return self._plan.table(self._tables(request_id))

    @property
    def pool(self) -> "BlockPool":
        """The bound block pool.

        Raises:
            ProtocolError: vLLM has not bound it.
        """
        if self._pool is None:
            raise ProtocolError("vLLM has not bound its block pool (bind_gpu_block_pool)", action="EmitStore")
        return self._pool

    def arrived(self, request: "Request") -> None:
        """vLLM has a new request; it does not tell of what a streaming-input session adds."""
        if self._asked is not None and Kind.LOAD not in self._never:
            self._asked.arrived(request)

    def match(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        """`ExternalHit`, asked within an `Admit…` step or before one; see `Hits.match`."""
        self._follow_weights(admitting=True)
        self._siblings.asked(request.request_id, num_computed_tokens)
        if Kind.LOAD in self._never:
            return 0, False
        return self._hits.match(request, num_computed_tokens, len(self._accepted))

    # -- admission ---------------------------------------------------------

    def admitted(self, request: "Request", num_external_tokens: int) -> None:
        """`AdmitCompute` (no external tokens) or `AdmitLoad`: vLLM admitted the request.

        `num_external_tokens` are to be loaded, any number up to what `match` said.

        Raises:
            ProtocolError: tokens to load without a lookup that offered them.
        """
        first, names, elsewhere = self._hits.accept(request.request_id, self._plan.begun(num_external_tokens))
        # Nothing computed: a first admission, or one after a load of which nothing arrived (vLLM has freed its blocks).
        if not self._admissions.is_current(request) or request.num_computed_tokens == 0:
            self._admissions.begin(request)
            if self._origins is not None:
                self._origins.end(request.request_id)  # a reset ends generations without a word about each
            generation = self._ledger.begin_generation(request.request_id)
            self._saving[request.request_id] = None
            self._actions.begin_generation(
                request.request_id, generation, self.block_table, self._names(request), num_external_tokens
            )
        self._siblings.admitted(request, ours=num_external_tokens > 0)
        if num_external_tokens <= 0:
            self._computing = request
            return
        if not names:
            raise ProtocolError(
                f"vLLM accepted {num_external_tokens} external tokens for {request.request_id!r}, none were offered",
                action="EmitLoad",
            )
        if self._origins is not None:
            self._origins.begin(request.request_id, first)
        # Of blocks that nothing will look at behind the hit core has none: they are not loaded.
        blocks = self.block_table(request.request_id)[first : first + len(names)]
        targets = [(i, b, n) for i, (b, n) in enumerate(zip(blocks, names, strict=True), first) if b != NO_BLOCK]
        shards = tuple(elsewhere.get(name, 0) for *_, name in targets) if elsewhere else ()
        indices, block_ids, hashes = zip(*targets, strict=True)
        whole = first + self._plan.count(num_external_tokens)
        self._accepted.append((request, [i for i in indices if i < whole], block_ids, hashes, shards))
        self._hit_tokens += num_external_tokens
        self._loads_accepted += 1

    # -- one step ----------------------------------------------------------

    def build_step(self, output: "SchedulerOutput") -> StepPlan:
        """The end of each `schedule()`: `Compute`, `AdmitCompute`, `AdmitLoad`, `SiblingLoads`, `EmptyStep` (the model's
        `BuildMeta`). Emits this step's jobs; called exactly once per schedule, also for empty steps.

        Ids listed as preempted end their generation first, but only if it is older than the preemption: after a reset
        vLLM re-admits a request in the same schedule that lists it (contract G7), and ending by id alone would end the
        new generation.
        """
        now = self._clock()
        self._follow_weights(admitting=False)
        if self._asked is not None:
            self._asked.new_step()
        self._stopwatch.step(self._computing, now)
        self._computing = None
        for request_id in output.preempted_req_ids or ():
            if self._admissions.end_if_preempted(request_id):
                self._end_generation(request_id, "preempted")
        if self._siblings.load_in_step(output, self.block_table):
            self._fall_mute()
        jobs = self._emit_loads(now)
        if Kind.STORE in self._never:
            self._saving.clear()
        else:
            jobs += self._emit_stores(output, now)
            if self._ends is not None:
                for request_id, states in output.kv_connector_block_state.boundary_state_offloads.items():
                    request = self._admissions.request(request_id)
                    if request is not None:
                        self._ends.handed(request, self._tables(request_id), states, now)
        if self._ends is not None:
            jobs += self._ends.take()
        self._job_times.begin(jobs, now)
        cancelled, self._cancelled = tuple(self._cancelled), []
        return StepPlan(
            namespace=self._keys.namespace,
            jobs=tuple(jobs),
            cancelled=cancelled,
            forward=bool(output.num_scheduled_tokens),
        )

    def _fall_mute(self) -> None:
        """`SiblingLoads`, before the step's stores are emitted."""
        if Kind.STORE not in self._never and not self._ledger.mute:
            self._faults.record(
                "another connector loads",
                "a connector beside kvledger loads KV within a step, and vLLM may keep what did not arrive; nothing is stored "
                "until vLLM's prefix cache has been reset. Give this engine a connector that loads while requests wait",
            )
        self._ledger.sibling_loads()

    def _emit_loads(self, now: float) -> list[Job]:
        accepted, self._accepted = self._accepted, []
        jobs = []
        for request, indices, targets, hashes, shards in accepted:
            job = self._ledger.emit_load(request.request_id, targets, hashes, now=now)
            self._actions.emit_load(request.request_id, job)
            if self.events is not None:
                self.events.begin(job, request, indices)
            jobs.append(replace(job, shards=shards) if shards else job)
        return jobs

    def _emit_stores(self, output: "SchedulerOutput", now: float) -> list[Job]:
        """Only requests with blocks left to store are looked at: a step of pure decoding costs nothing."""
        jobs: list[Job] = []
        for request_id in list(self._saving):
            request = self._admissions.request(request_id)
            if request is None:
                del self._saving[request_id]
            elif request_id in output.num_scheduled_tokens:
                if self._origins is not None:
                    self._origins.begin(request_id, self._plan.begun(request.num_computed_tokens))
                storable = self._storable(request, output.num_scheduled_tokens[request_id])
                if self._ledger.wants_store(request_id, storable, now):
                    names = self._block_names.of(request)
                    if names is None:
                        del self._saving[request_id]
                        continue
                    job = self._emit_store(output, request, storable, names, now)
                    jobs += [job] if job is not None else []
                if not request.resumable and self._ledger.is_through(request_id, self._limit(request)):
                    del self._saving[request_id]  # a streaming-input session stays: its prompt may grow
        self._pin(jobs)
        return jobs

    def _limit(self, request: "Request") -> int:
        """Blocks of the request that may ever be stored."""
        tokens: int = request.max_tokens + request.num_prompt_tokens
        if not self._settings.save_decode_cache:
            tokens = request.num_prompt_tokens
        return self._plan.hit(min(tokens, self._options.of(request).most_stored))

    def _storable(self, request: "Request", num_scheduled: int) -> int:
        """`Storable`: leading blocks whose KV is right once this step has run.

        Draft tokens lie beyond `num_tokens` and never count; a block without a hash cannot be named. Where a draft model
        reads ahead, the tokens that it reads must be known, and with several modules it may compute the last of them again.
        """
        most, ahead = self._options.of(request).most_stored, self._plan.ahead
        computed = request.num_computed_tokens + num_scheduled - max(0, ahead - 1)
        tokens: int = max(0, min(computed, request.num_tokens - ahead, most))
        if not self._settings.save_decode_cache:
            tokens = min(tokens, request.num_prompt_tokens)
        # Not in vLLM 0.32.0; a vLLM that publishes hashes only after the draft model's KV is there says so by this field.
        publishable: int = getattr(request, "num_publishable_block_hashes", len(request.block_hashes))
        return self._plan.hit(min(tokens, publishable * self._plan.hash_block_size))

    def _emit_store(
        self, output: "SchedulerOutput", request: "Request", storable: int, names: Sequence[bytes], now: float
    ) -> Job | None:
        tables = self._tables(request.request_id)
        if self._plan.recurrent:
            handed = output.kv_connector_block_state.boundary_state_offloads
            tables = self._plan.with_states(tables, handed.get(request.request_id, ()))
        # Of a group that slides core keeps only what some later hit can end behind (its retention interval), and so do we.
        blocks = self.pool.blocks
        table = self._plan.table(tables, lambda b: blocks[b].block_hash is not None)
        if self._decoded_only:
            prompt = self._plan.count(request.num_prompt_tokens)
            table = [*[NO_BLOCK] * prompt, *table[prompt:]]
        if self._origins is not None:
            frontier, _ = self._ledger.progress(request.request_id)
            self._origins.note(request.request_id, table, names, frontier, storable)
            table = self._origins.own_bytes(request.request_id, table, names, frontier, storable)
        before = self._actions.progress(request.request_id)
        keep = self._options.of(request).keep
        job = self._ledger.emit_store(request.request_id, storable, table, names, now=now, keep=keep)
        self._actions.emit_store(request.request_id, before, job, storable, table, self._names(request))
        if job is not None and self.events is not None:
            self.events.begin(job, request, self._ledger.indices(job.job_id))
        return job

    def _names(self, request: "Request") -> Callable[[int], list[bytes]]:
        """Names of the request's first n blocks, as far as it has them."""
        return lambda n: list((self._block_names.of(request) or ())[:n])

    def _pin(self, jobs: Sequence[Job]) -> None:
        """Take the block-pool references that the ledger has noted for the step's jobs, before anything else can happen."""
        if jobs:
            blocks = self.pool.blocks
            self.pool.touch([blocks[b] for job in jobs for b in job.block_ids])

    # -- results -----------------------------------------------------------

    def apply_reports(self, reports: Iterable[Report], copied: Iterable[Copied] = ()) -> None:
        """`UpdateFromOutput`: `ApplyCopied` and `ApplyReport` for all that the ranks say with this step."""
        now = self._clock()
        released: list[int] = []
        for word in copied:
            self._ledger.apply_copied(word, now)
            self._actions.apply_copied(word)
            released += self._take_released()
        for report in reports:
            settled = self._ledger.apply_report(report, now)
            self._actions.apply_report(report, settled)
            released += self._take_released()
            if settled is not None:
                self._job_times.end(settled.job, now)
                if self.events is not None:
                    self.events.end(settled, self._ledger.epoch, now)
                self._settle(settled)
        self._release(released)

    def _take_released(self) -> list[int]:
        """Blocks that jobs hold no longer, each job's tail first."""
        released = self._ledger.take_released()
        for one in released:
            self._actions.release(one)
        return [b for one in released for b in one.block_ids]

    def lose(self, kinds: frozenset[Kind]) -> None:
        """A rank will never run such jobs again: an object needs every rank, so none are made any more."""
        for kind in sorted(kinds - self._never, key=str):
            self._faults.record(
                f"no more {kind.value} jobs",
                "a rank cannot run them any more, see its log; restart vLLM",
                level=logging.ERROR,
            )
        self._never |= kinds

    def _settle(self, settled: Settled) -> None:
        """What follows from a job that is over."""
        if settled.job.kind is Kind.LOAD and settled.current:
            self._hits.loaded(settled.request_id, ok=not settled.bad)
        if not settled.bad:
            return
        if settled.job.kind is Kind.LOAD:
            self._forget([settled.job.hashes[p] for p in settled.bad], self._clock())
        elif settled.current:
            self._saving[settled.request_id] = None

    def _forget(self, hashes: Sequence[bytes], asked_at: float, gone: Sequence[bytes] | None = None) -> None:
        """`Relearned`: the store did not have these when it was asked.

        Or it did not have those in `gone`, and nobody knows of the others: to ask for them before they are stored again
        costs less than a hole in a prefix.
        """
        self._actions.forget(hashes)
        self._ledger.forget_known(hashes)
        if self.events is not None:
            self.events.gone(hashes if gone is None else gone, asked_at)

    def _release(self, block_ids: Sequence[int]) -> None:
        if block_ids:
            blocks = self.pool.blocks
            self.pool.free_blocks([blocks[b] for b in block_ids])

    def ended_within_block(self, request: "Request", states: Handed) -> None:
        """vLLM aborts the request where its prompt has ended within a block, and hands over the states there; it frees its
        blocks right after this (vLLM hook `register_finished_partial_tail`)."""
        if self._ends is not None and Kind.STORE not in self._never and self._admissions.is_current(request):
            self._ends.handed(request, self._tables(request.request_id), states, self._clock())

    def finished(self, request: "Request") -> None:
        """`Finish` and `Abort`: the request ended. Its jobs run on, and their pins stay; a load still queued is not needed
        any more."""
        self._note_origins(request)
        if self._admissions.end(request):
            load = self._ledger.open_load(request.request_id)
            if load is not None:
                self._cancelled.append(load)
            self._end_generation(request.request_id, "finished")
        else:
            self._actions.end_request(request.request_id)
        self._hits.ended(request.request_id)
        self._stopwatch.ended(request, self._clock())
        self._siblings.ended(request.request_id)
        self._ledger.end_request(request.request_id)

    def _note_origins(self, request: "Request") -> None:
        """Others may hit what the request leaves in core's cache, and store it if they know whose it is."""
        names = self._block_names.of(request) if self._origins is not None else None
        if self._origins is not None and names is not None:
            frontier, _ = self._ledger.progress(request.request_id)
            table = self.block_table(request.request_id)
            self._origins.note(request.request_id, table, names, frontier, min(len(names), len(table)))

    def _end_generation(self, request_id: str, why: str) -> None:
        if self._origins is not None:
            self._origins.end(request_id)
        self._actions.end_generation(request_id, why)
        self._ledger.end_generation(request_id)

    # -- questions ---------------------------------------------------------

    def has_pending_block_frees(self) -> bool:
        """`HasPendingBlockFrees`: while it holds core waits, else `PreemptForSpace`. See `Ledger.has_pending_frees`."""
        blocks = self.pool.blocks
        return self._ledger.has_pending_frees(lambda b: int(blocks[b].ref_cnt), self._clock())

    def has_open_jobs(self) -> bool:
        """`HasPendingPushWork`: while it holds core makes an `EmptyStep` even without requests."""
        return self._ledger.has_open_jobs()

    def core_has_forgotten(self) -> bool:
        """Whether core has emptied its prefix cache: asked within `reset_cache`, which core calls also after it refused to.

        It refuses while any block but the null block is in use, by a request, a load or one of our pins (contract G12).
        """
        pool = self.pool
        return len(pool.cached_block_hash_to_block) == 0 and pool.get_num_free_blocks() == pool.num_gpu_blocks - 1

    def reset(self, *, refused: bool) -> bool:
        """`Reset`: what was stored before is never served to this engine again (new key epoch).

        `refused` (`ResetRefused`): core goes on with blocks of before, so nothing is stored until a reset succeeds.
        Returns False then, and if loads of the old epoch are still in flight: their requests finish on old KV.
        """
        if refused:
            self._faults.record(
                "reset refused",
                "vLLM keeps its prefix cache (blocks are in use); nothing is stored until a reset succeeds: "
                "repeat it when no request, load or save is in flight",
            )
        loading = self._begin_epoch(self._epochs.own() if refused else self._epochs.reset(), refused=refused)
        return not loading and not refused

    def _begin_epoch(self, epoch: str, *, refused: bool = False) -> set[str]:
        loading = self._ledger.reset(epoch, refused=refused)
        self._admissions.keep_only(loading)
        self._hits.reset()
        self._actions.reset(loading)
        if self.events is not None:
            self.events.reset(self._clock())
        return loading

    def _follow_weights(self, *, admitting: bool) -> None:
        """vLLM may have been told of new weights: see `Epochs`."""
        if not self._epochs.fresh:
            if self._epochs.outdated():
                self._faults.record(
                    "weights changed",
                    "vLLM has new weights and still the KV of the old ones; nothing is stored until a reset succeeds: "
                    "pause vLLM for an update, or reset its prefix cache after it",
                )
                self._begin_epoch(self._epochs.own(), refused=True)
        elif admitting:
            epoch = self._epochs.first_request()
            if epoch:
                self._begin_epoch(epoch, refused=self._ledger.mute)
            elif self._settings.training_run and self._ledger.epoch:
                self._faults.record(
                    "alone after a reset",
                    "vLLM was told of no new weights between the reset and the first request; this engine shares with nobody "
                    "until the next reset",
                )

    def view(self) -> SideView:
        """The state in the model's words; a copy."""
        return SideView(
            ledger=self._ledger.view(),
            asked=self._asked.waiting() if self._asked is not None else frozenset(),
            admitted=len(self._admissions),
            saving=frozenset(self._saving),
        )

    def snapshot(self) -> dict[str, Any]:
        """Figures for operators, the demo and tests; plain values."""
        ledger = self._ledger.snapshot()
        return {
            "blocks_pinned": ledger.pins.blocks,
            "blocks_pinned_max": ledger.pins.blocks_max,
            "max_pinned": ledger.pins.max_blocks,
            "open_jobs": ledger.open_jobs,
            "generations": ledger.generations,
            "mute": self._ledger.mute,
            "never": sorted(kind.value for kind in self._never),
            "store_jobs": ledger.settled[Kind.STORE.value],
            "load_jobs": ledger.settled[Kind.LOAD.value],
            "declined": ledger.declined,
            "hit_tokens": self._hit_tokens,
            "loads_accepted": self._loads_accepted,
            "loads_declined": self._hits.declined,
            "faults": self._faults.counts(),
            "lookups": asdict(self._lookups.counters) if self._lookups is not None else {},
            "namespace": self._keys.namespace,
        }

    def telemetry(self) -> Figures:
        """What vLLM's stats have not heard yet (vLLM hook `get_kv_connector_stats`, after the reports); mostly nothing."""
        if not self.meter.is_due(busy=self._ledger.has_open_jobs() or len(self._admissions) > 0):
            return {}
        ledger = self._ledger
        figures = readings.of_ledger(ledger.snapshot(), self._keys.namespace, mute=ledger.mute)
        figures[HITS_DECLINED.series()] = self._hits.declined
        figures |= self._job_times.readings(self._clock()) | readings.of_threads(SCHEDULER, self._faults, {}, {})
        if self._lookups is not None:
            figures |= self._lookups.readings()
        return self.meter.take(figures)

    def close(self) -> None:
        """End the lookup thread and its client, bounded."""
        if self._lookups is not None:
            self._lookups.close(self._settings.shutdown_timeout_s)
            self._lookups = None
        self._faults.flush()
        self._actions.close()

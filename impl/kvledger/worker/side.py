"""The rank side of the connector, behind vLLM's worker hooks. Knows jobs, never requests.

Hook → action: `bind` (jobs told; held stores start or are dropped), `start_loads` → `RankAccept` for loads, `submit_stores` →
`RankAccept` for stores, which are held with their compute fence, `collect` → `TakeReports`.
"""

import logging
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import takewhile
from typing import Any

import torch

from kvledger.background import WorkerThread
from kvledger.cache.floats import Floats
from kvledger.cache.samples import LayerSample, Sample
from kvledger.clock import real_time, running_time
from kvledger.errors import ConfigError, SetupError
from kvledger.health import Health
from kvledger.keys import KeySpace
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.mooncake.client import HEALTHY, StoreClient
from kvledger.mooncake.join import store_health
from kvledger.mooncake.placement import Placement
from kvledger.observe import metrics, readings
from kvledger.observe.meter import Figures, Meter
from kvledger.protocol import Abandoned, Copied, Job, Kind, RankLedger, RankSnapshot, RankView, Report, StepPlan
from kvledger.settings.config import Settings
from kvledger.silence import Silence
from kvledger.tier import Tier
from kvledger.tiers.watched import WatchedTier
from kvledger.times import FENCE_SHARE, SLOT_SHARE
from kvledger.vllm_glue.compat import StateParts
from kvledger.vllm_glue.shutdown import shutdown_budget_s
from kvledger.worker.fence import Fence, LoadFences, record_fence
from kvledger.worker.memory.budget import beside_gpu
from kvledger.worker.memory.checksum import make_checksum
from kvledger.worker.memory.copy_loop import Unusable
from kvledger.worker.memory.head_layouts import HeadsByLayer, HeadsFirst
from kvledger.worker.memory.layout import DEVICE_BYTES, CacheLayout
from kvledger.worker.memory.nan_check import NanCheck
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.sampling import since, take_sample
from kvledger.worker.memory.streams import CopyStreams, stream_count
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.load_times import LoadTimes
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from kvledger.worker.transfer.objects import RankObjects
from kvledger.worker.transfer.store.batches import StoreBatches
from kvledger.worker.transfer.store.calls import RANGES_PER_CALL, StoreCalls
from kvledger.worker.transfer.store.locations import Locations
from kvledger.worker.transfer.store.shared import SharedReads
from kvledger.worker.transfer.threads.base import LOAD_THREADS, TransferThreads, running_jobs
from kvledger.worker.transfer.threads.direct import DirectThreads
from kvledger.worker.transfer.threads.staged import StagedThreads

logger = logging.getLogger(__name__)

AFTER_LOAD_S = 0.05
"""So long after a load, the work on the tiers still pauses. The loaded request makes its first token in this time."""
IDLE_WAIT_S = 5e-3
"""Longest wait for a report in a step without a forward. vLLM makes such steps back to back while a transfer is all that
it waits for, and each takes the interpreter away from the transfer's thread. A new request may wait so long."""


@dataclass(slots=True)
class StepResults:
    """What one rank has to tell since the last `RankSide.collect`. Everything is told exactly once."""

    # For vLLM.
    finished_loads: set[str] = field(default_factory=set)
    """The request ids of the loads that have ended on this rank."""
    failed_loads: set[str] = field(default_factory=set)
    """Finished loads of which vLLM must take nothing: abandoned loads, and failures with `GroupPlan.whole_loads`.

    vLLM must hear of them in the same step as of their end.
    """
    bad_blocks: set[int] = field(default_factory=set)
    """The ids of the blocks whose load did not provably arrive. vLLM must hear of them no later than of the load's end."""

    # For the scheduler side.
    reports: list[Report] = field(default_factory=list)
    """`TakeReports`: the jobs that have ended."""
    copied: list[Copied] = field(default_factory=list)
    """`TakeReports`: the saves that no longer read their blocks."""
    abandoned: list[Abandoned] = field(default_factory=list)
    """`RankAbandon`: the abandoned loads. Each message must leave in the same output as the load's end."""
    load_seconds: list[tuple[int, float]] = field(default_factory=list)
    """The job id and the transfer time of each reported load."""
    samples: list[Sample] = field(default_factory=list)
    """The samples that the scheduler side has asked for."""
    nan_blocks: list[tuple[int, int]] = field(default_factory=list)
    """Each save that has found NaN, and the block's position. This leaves no later than the word that releases the block."""

    @property
    def concern_the_scheduler_side(self) -> bool:
        return bool(self.reports or self.copied or self.abandoned or self.samples or self.nan_blocks)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankFigures(RankSnapshot):
    """The ledger's figures, and what went wrong so far."""

    faults: dict[str, int]
    """Occurrences by kind; codes by object. Each failed job raises one kind at least."""
    breakers: dict[str, int]
    """How often each breaker opened, allowed a trial, and closed."""
    lanes: dict[str, bool]
    """Which threads are alive, by the label `lane` of the metrics. None at all: this rank only computes."""
    quarantined_rows: int
    """Rows of staging memory in which bytes may still move."""


class RankSide:
    """One rank: its ledger, its threads, its view of the KV cache. Hooks come from one thread (vLLM's worker loop)."""

    def __init__(
        self,
        *,
        settings: Settings,
        rank: int,
        keys: KeySpace,
        client: StoreClient,
        health: Health | None = None,
        replicas: int = 1,
        whole_loads: bool = False,
        clock: Callable[[], float] | None = None,
        record_fence: Callable[[torch.device], Fence] = record_fence,
        shared: SharedMemory | None = None,
        placement: Placement | None = None,
        load_threads: int = LOAD_THREADS,
        tiers: Sequence[Tier] = (),
        state_groups: frozenset[int] = frozenset(),
        saves: bool = True,
        ranks: int = 1,
    ) -> None:
        self._ranks = ranks
        self._saves = saves
        self._state_groups = state_groups
        self.keepers: list[Keeper] = []
        self._placement = placement
        self._shared = shared
        self._load_threads = load_threads
        self._settings = settings
        self._rank = rank
        self._replicas = replicas
        self._whole_loads = whole_loads
        self._keys = keys
        self._agreement = keys.agreement
        self._client = client
        self._clock = clock = clock or running_time
        self._record_fence = record_fence
        self._direct = settings.is_direct
        if self._direct and (keys.secrets or tiers):
            raise ConfigError(
                "transfer_mode", "direct", "direct transfers cannot seal objects or use tiers; set it to staged"
            )
        stuck_after_s = settings.transfer_timeout_s + (settings.quarantine_s if self._direct else 0.0)
        self._ledger = LockedRankLedger(
            RankLedger(rank=rank, stuck_after_s=stuck_after_s, quarantine_s=settings.quarantine_s), clock
        )
        self._health = health or store_health(settings, f"rank {rank}", clock)
        self._faults = self._health.faults
        client.count_faults_in(self._faults)
        self.meter = Meter(clock)
        self.tiers = [WatchedTier(tier, settings, self._faults, self.meter, str(rank), clock) for tier in tiers]
        self._threads: TransferThreads | None = None
        self._device = torch.device("cpu")
        self._layouts: dict[int, CacheLayout] = {}
        self._states: Mapping[str, StateParts] = {}
        self._to_sample: list[tuple[int, int, tuple[LayerSample, ...]]] = []
        """Each group and block that this step samples, with the sample from before its forward."""
        self._fences: dict[int, Fence] = {}
        self._load_fences = LoadFences()
        self._told: dict[int, Job] = {}
        self._unreported: set[int] = set()
        """The ids of all jobs from `bind` until `collect` has handed out their reports."""
        self._holds_stores = False
        self._forward = True
        self._loads = OrderedDict[int, tuple[Job, float]]()
        """Loads that vLLM waits for, and when each is given up at the earliest; the earliest first."""
        self._load_ended_at = -math.inf
        self._load_times = LoadTimes(clock)
        self._locations = Locations()
        self._given_up: set[int] = set()
        self._nan_blocks = deque[tuple[int, int]]()
        self._results = StepResults()
        self._closed = False

    # -- start -------------------------------------------------------------

    def register(
        self,
        kv_caches: Mapping[int, Mapping[str, torch.Tensor]],
        num_blocks: int,
        states: Mapping[str, StateParts] | None = None,
        floats: Mapping[str, Floats] | None = None,
    ) -> None:
        """Lay out the KV cache, register memory with the store, start the threads (vLLM hook `register_kv_caches`).

        `kv_caches`: by cache group, layer name → tensor. `states`: see `GroupPlan.states`. `floats`: see `plain_floats`.

        A rank without KV layers starts no thread and drops every job it is told.

        Raises:
            ConfigError: a layout that is not supported, a block that fits no batch, or a library that is missing.
            StoreError: the store refused to register the memory.
        """
        if not kv_caches:
            logger.warning("rank %d has no KV cache layers: it reports every job as dropped", self._rank)
            return
        layouts = {group: CacheLayout.from_tensors(layers, num_blocks) for group, layers in kv_caches.items()}
        heads = self._keys.heads
        if heads is not None and heads.total > 1 and self._settings.objects_by_layer:
            layouts = {group: HeadsByLayer(layout.layers, heads.per_shard) for group, layout in layouts.items()}
        elif heads is not None and heads.per_shard > 1:
            layouts = {group: HeadsFirst(layout.layers, heads.per_shard) for group, layout in layouts.items()}
        context = self._context(self._objects(layouts, floats or {}))
        self._device, self._layouts = context.objects.device, layouts
        self._states = states or {}
        row_bytes = context.objects.largest.object_bytes + context.objects.bytes_beside_kv
        self._make_streams(row_bytes, context.fence_timeout_s)
        settings = self._settings.fitted_to(row_bytes)
        if self._direct:
            self._threads = DirectThreads(settings, context, self._take_fence)
        else:
            tier_bytes = 0
            if context.objects.largest.via_buffer:
                settings, tier_bytes = beside_gpu(settings, self._ranks, tiers=len(self.tiers))
            for tier in self.tiers:
                tier.start()
            self._threads = threads = StagedThreads(
                settings,
                context,
                self._take_fence,
                self._load_threads,
                saves=self._saves,
                tier_bytes=tier_bytes,
                is_loading=self._is_loading,
            )
            self.keepers = list(threads.save.keepers)
        if self._shared is not None:
            self._shared.start()
        for group, layout in layouts.items():
            nan_check = context.objects.nan_checks.get(layout)
            logger.info(
                "rank %d, cache group %d: %d blocks of %d bytes in %d runs (%s), %s transfers%s, %s",
                self._rank,
                group,
                layout.num_blocks,
                layout.object_bytes,
                layout.segments_per_object,
                layout.describe(),
                self._settings.resolved_transfer_mode,
                " that copy and check in one pass" if layout in context.objects.one_pass else "",
                f"NaN check on {nan_check.layer}" if nan_check else "no NaN check",
            )
        self._threads.start(self._rank)

    def _make_streams(self, row_bytes: int, timeout_s: float) -> None:
        if self._device.type in ("cpu", "meta"):
            return
        streams = CopyStreams(self._device, stream_count(max(DEVICE_BYTES, row_bytes)), timeout_s)
        for layout in self._layouts.values():
            layout.streams = streams

    def _objects(self, layouts: Mapping[int, CacheLayout], floats: Mapping[str, Floats]) -> RankObjects:
        nan_checks = {layout: check for layout in layouts.values() if (check := NanCheck.of(layout, floats))}
        shard, integrity = self._rank // self._replicas, self._settings.integrity
        return RankObjects(
            layouts=layouts,
            checksum=make_checksum(self._keys, shard, integrity),
            old_checksum=make_checksum(replace(self._keys, format=1, secrets=()), shard, integrity),
            checksums_of_copies={
                group: make_checksum(self._keys, self._keys.shard_of(group, shard), integrity)
                for group, _ in self._keys.copies
            },
            key_space=self._keys,
            rank=self._rank,
            replicas=self._replicas,
            state_groups=self._state_groups,
            one_pass={} if self._direct else self._one_pass(layouts),
            nan_checks={} if self._direct else nan_checks,
        )

    def _context(self, objects: RankObjects) -> RankContext:
        settings = self._settings
        calls = StoreCalls(
            client=self._client,
            objects=objects,
            faults=self._faults,
            meter=self.meter,
            clock=self._clock,
            silence=Silence(self._clock, settings.silence_timeout_s),
            shared=self._shared,
            placement=self._placement,
            ranges_per_call=RANGES_PER_CALL * LOAD_THREADS // max(LOAD_THREADS, self._load_threads),
        )
        return RankContext(
            ledger=self._ledger,
            objects=objects,
            store=StoreBatches(calls),
            store_health=self._health,
            shared=SharedReads(calls, self._locations),
            tiers=self.tiers,
            faults=self._faults,
            clock=self._clock,
            fence_timeout_s=FENCE_SHARE * settings.transfer_timeout_s,
            slot_timeout_s=min(SLOT_SHARE * settings.transfer_timeout_s, settings.stall_timeout_s),
            load_times=self._load_times,
            nan_blocks=self._nan_blocks,
        )

    def _is_loading(self) -> bool:
        return bool(self._loads) or real_time() < self._load_ended_at + AFTER_LOAD_S

    def _take_fence(self, job_id: int) -> Fence:
        return self._fences.pop(job_id, Fence(None))

    def _one_pass(self, layouts: Mapping[int, CacheLayout]) -> dict[CacheLayout, OnePass]:
        found = {}
        for group, layout in layouts.items():
            if isinstance(made := OnePass.of(layout), Unusable):
                logger.info("rank %d, cache group %d: copies are slower, because %s", self._rank, group, made.why)
            else:
                found[layout] = made
        return found

    @property
    def threads(self) -> TransferThreads | None:
        """The threads and their memory. None before `register`, and on a rank without KV layers."""
        return self._threads

    def reaches_store(self) -> bool:
        """False only while an engine that may join late has no master. A late join tests the store itself."""
        return not self._settings.may_join_late or self._client.health() == HEALTHY

    def check_memory(self) -> None:
        """Raise SetupError if vLLM has moved the KV cache since `register` (vLLM hook `on_kv_cache_ready`)."""
        for layer in (layer for layout in self._layouts.values() for layer in layout.layers):
            if layer.tensor.data_ptr() != layer.base:
                remedy = "vLLM moved this cache after it was registered; start with --no-enable-extensible-kv-cache"
                raise SetupError(field="kv_caches", value=layer.name, remedy=remedy)

    def unregister(self) -> None:
        """The KV cache's memory goes away (vLLM hook `unregister_kv_caches`). vLLM has waited for the running jobs."""
        self._drop(self._ledger.apply_verdicts(confirmed=(), refused=self._unreported), "not confirmed")
        if self._threads is not None:
            self._threads.unregister_blocks()

    def restore(self) -> None:
        """There is memory at the KV cache's addresses again (vLLM hook `restore_kv_caches`).

        Raises:
            StoreError: the store refused to register it.
        """
        if self._threads is not None:
            self._threads.register_blocks()

    # -- one step ----------------------------------------------------------

    def bind(self, plan: StepPlan) -> None:
        """A step's jobs are told (vLLM hook `bind_connector_metadata`); `RankDrop` of those of an earlier step that were
        never submitted.

        Raises:
            SetupError: the scheduler side names objects in another namespace than this rank.
        """
        if plan.namespace != self._agreement:
            raise SetupError(
                field="namespace",
                value=plan.namespace,
                remedy=f"rank {self._rank} works in namespace {self._agreement}: scheduler and ranks see "
                "different model files, settings, secrets or hardware; make them equal, or set weights_version",
            )
        if self._told:
            self._drop_told("never submitted")
        if self._to_sample or plan.samples:
            self._answer_samples(computed=False)
            self._to_sample = [(group, block_id, self._sample(group, block_id)) for group, block_id in plan.samples]
        self._forward = plan.forward
        self._holds_stores = plan.holds_stores
        if plan.confirmed or plan.cancelled:
            self._apply_verdicts(plan)
        if plan.jobs or plan.step:
            self._tell(plan)
        for job_id in plan.cancelled:
            self._ledger.cancel(job_id)  # no fault: a client has hung up
        if plan.discard and self._threads is not None:
            self._threads.discard(plan.discard)
        for keeper in self.keepers:
            keeper.follow(plan)
        if plan.loads_at_bind and self._told:
            self._accept(Kind.LOAD)

    def _tell(self, plan: StepPlan) -> None:
        """A numbered step needs its fence even without jobs, because an early load of the next step waits for it."""
        for job in plan.jobs:
            self._told[job.job_id] = job
            self._unreported.add(job.job_id)
            self.meter.note_work()
        self._load_fences.bind(plan, lambda: self._record_fence(self._device))
        for job in (job for job in plan.jobs if job.kind is Kind.LOAD):
            self._loads[job.job_id] = job, self._clock() + self._settings.load_timeout_s
            self._load_times.open(job.job_id)
            self._locations.open(job)

    def _apply_verdicts(self, plan: StepPlan) -> None:
        self._drop(self._ledger.apply_verdicts(plan.confirmed, plan.cancelled), "not confirmed")
        if plan.confirmed:
            self.meter.note_work()
            self._drop_if_down(Kind.STORE)

    def start_loads(self) -> None:
        """`RankAccept` for the step's loads, unless `bind` has started them (vLLM hook `start_load_kv`)."""
        if self._told:
            self._accept(Kind.LOAD)

    def submit_stores(self, *, forward_failed: bool) -> None:
        """`RankAccept` for the step's stores behind a compute fence (vLLM hook `wait_for_save`).

        After a forward that raised, nothing of the step may be published: its stores are dropped.
        """
        if self._to_sample:
            self._answer_samples(computed=not forward_failed)
        if forward_failed:
            self._drop_told("the forward failed")
        elif self._told:
            self._accept(Kind.STORE)

    def _answer_samples(self, *, computed: bool) -> None:
        """`Answer` of the model `Copies`: each question gets one answer, also if the step has computed nothing."""
        asked, self._to_sample = self._to_sample, []
        for group, block_id, before in asked:
            layers = since(before, self._sample(group, block_id)) if computed else ()
            self._results.samples.append(Sample(group, self._rank, layers))

    def _sample(self, group: int, block_id: int) -> tuple[LayerSample, ...]:
        """This waits for the device, twice for each group. The block needs no pin, because no later step has begun."""
        with self._faults.contained("sampling a block"):
            self._record_fence(self._device).wait(self._settings.transfer_timeout_s)
            return take_sample(self._layouts[group].layers, block_id, self._states)
        return ()

    def _accept(self, kind: Kind) -> None:
        jobs = [j for j in self._told.values() if j.kind is kind]
        if not jobs:
            return
        obstacle = self._obstacle(kind)
        fence = None
        if kind is Kind.STORE and not obstacle:
            # A confirmed store needs its fence, too: a step's output can leave before a draft model's forward has ended.
            fence = self._record_fence(self._device)
        for job in jobs:
            del self._told[job.job_id]
        if obstacle:
            self._drop(jobs, obstacle)
            return
        for job in jobs:
            self._fences[job.job_id] = fence if fence is not None else self._load_fences.of(job)
            self._ledger.accept(job, holds_stores=self._holds_stores)
        self._drop_if_down(kind)

    def _drop(self, jobs: Collection[Job], why: str) -> None:
        """`RankDrop` of jobs that are not queued."""
        for job in jobs:
            self._ledger.drop(job)
        self._dropped(why, len(jobs))

    def _obstacle(self, kind: Kind) -> str:
        """Why no job of this kind can be run now; empty if it can."""
        if self._closed:
            return "shutdown"
        if self._threads is None:
            return "no KV cache layers"
        return self._threads.obstacle(kind, self._given_up)

    def _drop_if_down(self, kind: Kind) -> None:
        """Drop the queued jobs if their thread is down. A thread may die just before a job is queued, and then never reports it."""
        obstacle = self._obstacle(kind)
        if obstacle:
            self._dropped(obstacle, self._ledger.drop_queued(kind))

    def _dropped(self, why: str, jobs: int) -> None:
        if jobs:
            self._faults.dropped(why, jobs)

    def _late_load(self) -> None:
        self._faults.record("late load", f"no progress for {self._settings.load_timeout_s:g} s (load_timeout_s)")

    def _stuck(self, count: int) -> None:
        if count:
            bound = self._settings.transfer_timeout_s
            self._faults.record("given up", f"a call to the store has not ended within {bound:g} s", count=count)

    def _drop_told(self, why: str) -> None:
        """`RankDrop` of jobs told but never submitted (a step whose hook was skipped, a forward that raised)."""
        self._drop(self._told.values(), why)
        self._told = {}

    def has_work(self) -> bool:
        """False if `collect` would neither do nor return anything, as in most decode steps.

        This also watches for silent calls, because a prefetch has no job, and a call may outlive its job.
        """
        if self._unreported or self._results.samples or self._nan_blocks:
            return True
        return self._threads is not None and bool(self._threads.silent_loads())

    def collect(self) -> StepResults:
        """`TakeReports` and `Poll`: hand out all that has happened since the last call (vLLM hook `get_transfer_results`).

        In a step without a forward it waits up to `IDLE_WAIT_S` for a report.
        """
        if not self._forward:
            self._forward = True  # once per step: a poll between steps must not wait
            self._ledger.wait_report(IDLE_WAIT_S, only_stores=not self._loads)
        stuck = self._ledger.expire()
        self._stuck(len(stuck))
        self._given_up.update(stuck)
        self._end_late_loads()
        if self._threads is not None:
            self._given_up &= self._threads.running()
            for kind in Kind:
                self._drop_if_down(kind)
        self._results.copied += self._ledger.take_copied()
        for report in self._ledger.take_reports():
            self._results.reports.append(report)
            self._unreported.discard(report.job_id)
            self._fences.pop(report.job_id, None)
            if report.job_id in self._loads:
                self._tell_ended(report)
        while self._nan_blocks:
            self._results.nan_blocks.append(self._nan_blocks.popleft())
        results = self._results
        self._results = StepResults()
        return results

    def _tell_ended(self, report: Report) -> None:
        """A load that vLLM waits for has ended."""
        load, _ = self._loads.pop(report.job_id)
        self._load_ended_at = real_time()
        self._locations.close(load.job_id)
        for keeper in self.keepers:
            keeper.load_ended(load, report.bad)
        self._results.load_seconds.append((load.job_id, self._load_times.close(load.job_id)))
        if not self._whole_loads:
            self._results.bad_blocks.update(load.block_ids[position] for position in report.bad)
        elif report.bad:
            self._results.failed_loads.add(load.reply_to)
        self._results.finished_loads.add(load.reply_to)

    def _end_late_loads(self) -> None:
        """Fail each load that is in quarantine, in a silent call, or without progress for `load_timeout_s`."""
        for job_id in sorted(self._ledger.quarantined() & self._loads.keys()):
            self._give_up(self._loads[job_id][0])
        for job_id in sorted(self._threads.silent_loads()) if self._threads is not None else ():
            if job_id in self._loads:
                self._give_up(self._loads[job_id][0])
            self._given_up.add(job_id)
        now = self._clock()
        for job, _ in list(takewhile(lambda load: now >= load[1], self._loads.values())):
            if now < self._load_times.advanced_at(job.job_id) + self._settings.load_timeout_s:
                continue
            if self._ledger.cancel(job.job_id):
                self._late_load()
            elif self._give_up(job):
                self._late_load()
                self._given_up.add(job.job_id)

    def _give_up(self, load: Job) -> bool:
        """End the request's wait for a load that has started. False if the load is over, or about to be."""
        if not self._direct:
            return self._ledger.give_up(load.job_id)
        abandoned = self._ledger.abandon(load.job_id)
        if abandoned:
            self._tell_abandoned(load)
        return abandoned

    def _tell_abandoned(self, load: Job) -> None:
        """`RankAbandon`. Name the request, not its blocks: only then vLLM computes into other blocks (contract L-06)."""
        del self._loads[load.job_id]
        self._load_times.close(load.job_id)
        self._locations.close(load.job_id)
        self._results.abandoned.append(Abandoned(job_id=load.job_id, ranks=(self._rank,)))
        self._results.failed_loads.add(load.reply_to)
        self._results.finished_loads.add(load.reply_to)

    def dead_kinds(self) -> frozenset[Kind]:
        """The kinds of jobs that this rank can never run again.

        The scheduler side hears this with the rank's reports. Every job gets a report, so the next such job brings the news.
        """
        return frozenset(Kind) if self._threads is None else self._threads.dead_kinds()

    # -- end ---------------------------------------------------------------

    def view(self) -> RankView:
        """The rank's ledger in the model's words; a copy."""
        return self._ledger.view()

    def snapshot(self) -> RankFigures:
        """Figures for gauges and tests."""
        return RankFigures(
            **asdict(self._ledger.snapshot()),
            faults=self._faults.counts(),
            breakers=self._faults.transitions(),
            lanes=self._threads_alive(),
            quarantined_rows=self._threads.quarantined_rows() if self._threads is not None else 0,
        )

    def _threads_alive(self) -> dict[str, bool]:
        if self._threads is None:
            return {}
        return {thread.name: thread.alive for thread in self._threads.current()}

    def telemetry(self) -> Figures:
        """What vLLM's stats have not heard yet (vLLM hook `get_kv_connector_stats`, after `collect`); mostly nothing."""
        if not (self.meter.on and self.meter.is_due(busy=bool(self._unreported) and not self._ledger.is_idle())):
            return {}
        with self._faults.contained("metrics"):
            return self._figures()
        return {}

    def _figures(self) -> Figures:
        rank, threads = str(self._rank), self._threads
        figures = readings.of_jobs(rank, self._ledger.census())
        figures |= readings.of_threads(
            rank, self._faults, threads.breakers() if threads is not None else {}, self._threads_alive()
        )
        figures[metrics.STORE_JOINED.series(rank)] = self._client.has_joined()
        if threads is not None:
            figures[metrics.QUARANTINED.series(rank, "staging")] = threads.quarantined_rows()
        return self.meter.take(figures)

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until no job is open on this rank."""
        return self._ledger.wait_idle(timeout_s)

    def close(self) -> None:
        """Report what is queued, end the threads, close the client. Idempotent.

        Bounded by `shutdown_timeout_s` and by what vLLM grants, whatever hangs: see `shutdown_budget_s`.
        """
        if self._closed:
            return
        self._closed = True
        deadline = real_time() + shutdown_budget_s(self._settings.shutdown_timeout_s)
        self._drop(self._ledger.apply_verdicts(confirmed=(), refused=self._unreported), "shutdown")
        for kind in Kind:
            self._dropped("shutdown", self._ledger.drop_queued(kind))
        if self._threads is not None:
            self._threads.ask_to_stop()
            for thread in self._threads.every():
                if not thread.join(max(0.1, deadline - real_time())):
                    self._leave(thread)
            self._threads.end_waiting()
        for keeper in self.keepers:
            keeper.close(max(0.0, deadline - real_time()) / 2)  # the client needs the rest
        if self._shared is not None:
            self._shared.close()
        self._client.close(max(0.1, deadline - real_time()))
        for tier in self.tiers:
            tier.close(max(0.0, deadline - real_time()))
        self._faults.flush()

    def _leave(self, thread: WorkerThread[Any]) -> None:
        """Give up a thread that is still inside a call at shutdown. A staged call can reach only its slot, so its jobs may end."""
        logger.warning("rank %d: the thread %s is still inside a store call at shutdown", self._rank, thread.name)
        if not self._direct:
            self._stuck(sum(self._ledger.give_up(job_id) for job_id in running_jobs(thread)))

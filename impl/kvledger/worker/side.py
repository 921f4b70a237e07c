"""The half of the connector that runs in each rank. It runs the jobs that the scheduler side has planned, and reports them.

A rank knows jobs, but no requests. In each step, vLLM's worker hooks call these methods:

- `bind` receives the step's plan, and starts or drops the saves that were held for their verdict.
- `start_loads` queues the loads (`RankAccept`), unless `bind` has done so.
- `submit_saves` gives each save a fence, which opens when the GPU has computed the step, and holds it (`RankAccept`).
- `collect` hands out the results (`TakeReports`).
"""

import logging
import math
from collections import OrderedDict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import takewhile
from typing import Any

from kvledger.cache.floats import Floats
from kvledger.cache.samples import LayerSample, Sample
from kvledger.errors import SetupError
from kvledger.mooncake.client import HEALTHY
from kvledger.observe import metrics, readings, state
from kvledger.observe.meter import Figures
from kvledger.protocol import Abandoned, Copied, Job, Kind, RankSnapshot, RankView, Report, StepPlan
from kvledger.runtime.background import WorkerThread
from kvledger.runtime.clock import real_time
from kvledger.vllm_glue.shutdown import shutdown_budget_s
from kvledger.worker.fence import Fence, LoadFences
from kvledger.worker.memory.sampling import since, take_sample
from kvledger.worker.parts import KvCaches, RankParts
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.threads.base import RankThreads, TransferThreads, running_jobs

logger = logging.getLogger(__name__)

AFTER_LOAD_S = 0.05
"""So long after a load, the work on the tiers still pauses. The loaded request makes its first token in this time."""
IDLE_WAIT_S = 5e-3
"""Longest wait for a report in a step without a forward. vLLM makes such steps back to back while a transfer is all that
it waits for, and each takes the interpreter away from the transfer's thread. A new request may wait so long."""
SHARE_STEP = 0.005
"""The scheduler side hears of no smaller change in the size of packed objects."""


@dataclass(slots=True)
class StepResults:
    """What has happened on one rank since the last `RankSide.collect`. Each item is handed out exactly once."""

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
    """Each save that has found NaN, and the block's position. This is sent no later than the block's release."""
    suspect_saves: list[tuple[int, tuple[int, ...]]] = field(default_factory=list)
    """Each save that was dropped for its suspect blocks, and their positions. This is sent no later than its report."""
    packed_shares: list[tuple[int, float]] = field(default_factory=list)
    """This rank, and what is left of its objects after packing. It comes with a report, if it has changed."""

    @property
    def concern_the_scheduler_side(self) -> bool:
        return bool(self.reports or self.copied or self.abandoned or self.samples or self.nan_blocks)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankFigures(RankSnapshot):
    """A rank's job counts, errors and thread states at one moment, for metrics and tests."""

    faults: dict[str, int]
    """Occurrences by kind; codes by object. Each failed job raises one kind at least."""
    breakers: dict[str, int]
    """How often each breaker opened, allowed a trial, and closed."""
    lanes: dict[str, bool]
    """Which threads are alive, by the label `lane` of the metrics. None at all: this rank only computes."""
    quarantined_rows: int
    """Rows of staging memory in which bytes may still move."""


class RankSide:
    """Receives vLLM's worker hooks in one rank, and passes the jobs of each step to the rank's transfer threads.

    Every job that it receives gets exactly one report, even if the job is dropped or its call to the store hangs. Only
    vLLM's worker thread may call the hooks.
    """

    def __init__(self, parts: RankParts) -> None:
        self.parts = parts
        self.meter = parts.meter
        self._settings = parts.settings
        self._rank = parts.rank
        self._agreement = parts.keys.agreement
        self._ledger = parts.ledger
        self._faults = parts.health.faults
        self._threads = RankThreads()
        """`register` replaces this once. All other parts are final."""
        self._to_sample: list[tuple[int, int, tuple[LayerSample, ...]]] = []
        """Each group and block that this step samples, with the sample from before its forward."""
        self._fences: dict[int, Fence] = {}
        self._load_fences = LoadFences()
        self._unsubmitted: dict[int, Job] = {}
        self._unreported: set[int] = set()
        """The ids of all jobs from `bind` until `collect` has handed out their reports."""
        self._forward = True
        self._loads = OrderedDict[int, tuple[Job, float]]()
        """Loads that vLLM waits for, and when each is given up at the earliest; the earliest first."""
        self._load_ended_at = -math.inf
        self._given_up: set[int] = set()
        self._told_share = 0.0
        self._results = StepResults()
        self._told_problems: frozenset[state.Problem] | None = None
        self._closed = False

    # -- start -------------------------------------------------------------

    def register(self, kv_caches: KvCaches, num_blocks: int, floats: Mapping[str, Floats]) -> None:
        """Lay out the KV cache, register memory with the store, start the threads (vLLM hook `register_kv_caches`).

        A rank without KV layers starts no thread and drops every job it is told. `floats`: see `plain_floats`.

        Raises:
            ConfigError: a layout that is not supported, a block that fits no batch, or a library that is missing.
            StoreError: the store refused to register the memory.
        """
        if not kv_caches:
            logger.warning("rank %d has no KV cache layers: it reports every job as dropped", self._rank)
            return
        self._threads = threads = self.parts.make_threads(
            kv_caches, num_blocks, floats, self._take_fence, self._is_loading
        )
        if self.parts.shared is not None:
            self.parts.shared.start()
        threads.start(self._rank)

    def _is_loading(self) -> bool:
        return bool(self._loads) or real_time() < self._load_ended_at + AFTER_LOAD_S

    def _take_fence(self, job_id: int) -> Fence:
        return self._fences.pop(job_id, Fence(None))

    def _record_fence(self) -> Fence:
        return self.parts.record_fence(self._threads.device)

    @property
    def threads(self) -> TransferThreads | None:
        """The threads and their memory. None before `register`, and on a rank without KV layers."""
        return self._threads if isinstance(self._threads, TransferThreads) else None

    @property
    def keepers(self) -> Sequence[Keeper]:
        return self._threads.keepers

    def reaches_store(self) -> bool:
        """False only while an engine that may join late has no master. A late join tests the store itself."""
        return not self._settings.may_join_late or self.parts.client.health() == HEALTHY

    def check_memory(self) -> None:
        """Raise SetupError if vLLM has moved the KV cache since `register` (vLLM hook `on_kv_cache_ready`)."""
        for layer in (layer for layout in self._threads.layouts.values() for layer in layout.layers):
            if layer.tensor.data_ptr() != layer.base:
                remedy = "vLLM moved this cache after it was registered; start with --no-enable-extensible-kv-cache"
                raise SetupError(field="kv_caches", value=layer.name, remedy=remedy)

    def unregister(self) -> None:
        """The KV cache's memory goes away (vLLM hook `unregister_kv_caches`). vLLM has waited for the running jobs."""
        self._drop(self._ledger.apply_verdicts(confirmed=(), refused=self._unreported), "not confirmed")
        self._threads.unregister_blocks()

    def restore(self) -> None:
        """There is memory at the KV cache's addresses again (vLLM hook `restore_kv_caches`).

        Raises:
            StoreError: the store refused to register it.
        """
        self._threads.register_blocks()

    # -- one step ----------------------------------------------------------

    def bind(self, plan: StepPlan) -> None:
        """Receive a step's plan (vLLM hook `bind_connector_metadata`).

        Jobs of an earlier step that were never submitted are dropped first (`RankDrop`).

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
        if self._unsubmitted:
            self._drop_unsubmitted("never submitted")
        if self._to_sample or plan.samples:
            self._answer_samples(computed=False)
            self._to_sample = [(group, block_id, self._sample(group, block_id)) for group, block_id in plan.samples]
        self._forward = plan.forward
        if plan.confirmed or plan.cancelled:
            self._apply_verdicts(plan)
        if plan.jobs or plan.step:
            self._receive_jobs(plan)
        for job_id in plan.cancelled:
            self._ledger.cancel(job_id)  # no fault: a client has hung up
        if plan.discard:
            self._threads.discard(plan.discard)
        for keeper in self._threads.keepers:
            keeper.follow(plan)
        if plan.loads_at_bind and self._unsubmitted:
            self._accept(Kind.LOAD)

    def _receive_jobs(self, plan: StepPlan) -> None:
        """Note the plan's jobs until they are submitted, and record the fence that its loads wait for.

        A numbered step needs its fence even without jobs, because an early load of the next step waits for it.
        """
        for job in plan.jobs:
            self._unsubmitted[job.job_id] = job
            self._unreported.add(job.job_id)
            self.meter.note_work()
        self._load_fences.bind(plan, self._record_fence)
        for job in (job for job in plan.jobs if job.kind is Kind.LOAD):
            self._loads[job.job_id] = job, self.parts.clock() + self._settings.load_timeout_s
            self.parts.load_times.open(job.job_id)
            self.parts.locations.open(job)

    def _apply_verdicts(self, plan: StepPlan) -> None:
        self._drop(self._ledger.apply_verdicts(plan.confirmed, plan.cancelled), "not confirmed")
        if plan.confirmed:
            self.meter.note_work()
            self._drop_if_down(Kind.STORE)

    def start_loads(self) -> None:
        """`RankAccept` for the step's loads, unless `bind` has started them (vLLM hook `start_load_kv`)."""
        if self._unsubmitted:
            self._accept(Kind.LOAD)

    def submit_saves(self, *, forward_failed: bool) -> None:
        """`RankAccept` for the step's saves behind a compute fence (vLLM hook `wait_for_save`).

        After a forward that raised, nothing of the step may be published: its saves are dropped.
        """
        if self._to_sample:
            self._answer_samples(computed=not forward_failed)
        if forward_failed:
            self._drop_unsubmitted("the forward failed")
        elif self._unsubmitted:
            self._accept(Kind.STORE)

    def _answer_samples(self, *, computed: bool) -> None:
        """`Answer` of the model `Copies`: each question gets one answer, also if the step has computed nothing."""
        asked, self._to_sample = self._to_sample, []
        for group, block_id, before in asked:
            layers = since(before, self._sample(group, block_id)) if computed else ()
            self._results.samples.append(Sample(group, self._rank, layers))

    def _sample(self, group: int, block_id: int) -> tuple[LayerSample, ...]:
        """Read a sample of a block for `ReplicationCheck`. This waits for the device, twice for each group.

        The block needs no pin, because no later step has begun.
        """
        with self._faults.contained("sampling a block"):
            self._record_fence().wait(self._settings.transfer_timeout_s)
            return take_sample(self._threads.layouts[group].layers, block_id, self.parts.states)
        return ()

    def _accept(self, kind: Kind) -> None:
        jobs = [j for j in self._unsubmitted.values() if j.kind is kind]
        if not jobs:
            return
        obstacle = self._obstacle(kind)
        fence = None
        if kind is Kind.STORE and not obstacle:
            # A confirmed save needs its fence, too: a step's output can leave before a draft model's forward has ended.
            fence = self._record_fence()
        for job in jobs:
            del self._unsubmitted[job.job_id]
        if obstacle:
            self._drop(jobs, obstacle)
            return
        for job in jobs:
            self._fences[job.job_id] = fence if fence is not None else self._load_fences.of(job)
            self._ledger.accept(job)
        self._drop_if_down(kind)

    def _drop(self, jobs: Collection[Job], why: str) -> None:
        """`RankDrop` of jobs that are not queued."""
        for job in jobs:
            self._ledger.drop(job)
        self._faults.dropped(why, len(jobs))

    def _obstacle(self, kind: Kind) -> str:
        """Why no job of this kind can be run now; empty if it can."""
        if self._closed:
            return "shutdown"
        return self._threads.obstacle(kind, self._given_up)

    def _drop_if_down(self, kind: Kind) -> None:
        """Drop the queued jobs if their thread is down. A thread may die just before a job is queued, and then never reports it."""
        obstacle = self._obstacle(kind)
        if obstacle:
            self._faults.dropped(obstacle, self._ledger.drop_queued(kind))

    def _late_load(self) -> None:
        self._faults.record("late load", f"no progress for {self._settings.load_timeout_s:g} s (load_timeout_s)")

    def _count_stuck(self, count: int) -> None:
        if count:
            bound = self._settings.transfer_timeout_s
            self._faults.record("given up", f"a call to the store has not ended within {bound:g} s", count=count)

    def _drop_unsubmitted(self, why: str) -> None:
        """`RankDrop` for the jobs that were received but never submitted, because a hook was skipped or the forward raised."""
        self._drop(self._unsubmitted.values(), why)
        self._unsubmitted = {}

    def has_work(self) -> bool:
        """False if `collect` would neither do nor return anything, as in most decode steps.

        This also watches for silent calls, because a prefetch has no job, and a call may outlive its job.
        """
        if self._unreported or self._results.samples or self.parts.nan_blocks:
            return True
        return bool(self._threads.silent_loads())

    def collect(self) -> StepResults:
        """`TakeReports` and `Poll`: hand out all that has happened since the last call (vLLM hook `get_transfer_results`).

        In a step without a forward it waits up to `IDLE_WAIT_S` for a report.
        """
        if not self._forward:
            self._forward = True  # once per step: a poll between steps must not wait
            self._ledger.wait_report(IDLE_WAIT_S, only_saves=not self._loads)
        stuck = self._ledger.expire()
        self._count_stuck(len(stuck))
        self._given_up.update(stuck)
        self._end_late_loads()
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
        while self.parts.nan_blocks:
            self._results.nan_blocks.append(self.parts.nan_blocks.popleft())
        while self._results.reports and self.parts.suspect_saves:
            self._results.suspect_saves.append(self.parts.suspect_saves.popleft())
        if self._results.reports:
            self._tell_packed_share()
        results = self._results
        self._results = StepResults()
        return results

    def _tell_packed_share(self) -> None:
        share = self._threads.packed_share()
        if share is not None and abs(share - self._told_share) > SHARE_STEP:
            self._told_share = share
            self._results.packed_shares.append((self._rank, share))

    def _tell_ended(self, report: Report) -> None:
        """Add the end of a load to the results for vLLM."""
        load, _ = self._loads.pop(report.job_id)
        self._load_ended_at = real_time()
        self.parts.locations.close(load.job_id)
        for keeper in self._threads.keepers:
            keeper.load_ended(load, report.bad)
        self._results.load_seconds.append((load.job_id, self.parts.load_times.close(load.job_id)))
        if not self.parts.whole_loads:
            self._results.bad_blocks.update(load.block_ids[position] for position in report.bad)
        elif report.bad:
            self._results.failed_loads.add(load.reply_to)
        self._results.finished_loads.add(load.reply_to)

    def _end_late_loads(self) -> None:
        """Fail each load that is in quarantine, in a silent call, or without progress for `load_timeout_s`."""
        for job_id in sorted(self._ledger.quarantined() & self._loads.keys()):
            self._give_up(self._loads[job_id][0])
        for job_id in sorted(self._threads.silent_loads()):
            if job_id in self._loads:
                self._give_up(self._loads[job_id][0])
            self._given_up.add(job_id)
        now = self.parts.clock()
        for job, _ in list(takewhile(lambda load: now >= load[1], self._loads.values())):
            if now < self.parts.load_times.advanced_at(job.job_id) + self._settings.load_timeout_s:
                continue
            if self._ledger.cancel(job.job_id):
                self._late_load()
            elif self._give_up(job):
                self._late_load()
                self._given_up.add(job.job_id)

    def _give_up(self, load: Job) -> bool:
        """End the request's wait for a load that has started. False if the load is over, or about to be."""
        if not self.parts.storage.is_direct:
            return self._ledger.give_up(load.job_id)
        abandoned = self._ledger.abandon(load.job_id)
        if abandoned:
            self._tell_abandoned(load)
        return abandoned

    def _tell_abandoned(self, load: Job) -> None:
        """`RankAbandon`: tell vLLM that a direct load has failed, although bytes may still arrive in its blocks.

        The failure names the request and not its blocks, because only then does vLLM compute into other blocks
        (contract L-06).
        """
        del self._loads[load.job_id]
        self.parts.load_times.close(load.job_id)
        self.parts.locations.close(load.job_id)
        self._results.abandoned.append(Abandoned(job_id=load.job_id, ranks=(self._rank,)))
        self._results.failed_loads.add(load.reply_to)
        self._results.finished_loads.add(load.reply_to)

    def dead_kinds(self) -> frozenset[Kind]:
        """The kinds of jobs that this rank can never run again.

        The scheduler side hears this with the rank's reports. Every job gets a report, so the next such job brings the news.
        """
        return self._threads.dead_kinds()

    # -- end ---------------------------------------------------------------

    def view(self) -> RankView:
        """A copy of the rank's ledger, in the form that tests compare with the model."""
        return self._ledger.view()

    def snapshot(self) -> RankFigures:
        """Figures for gauges and tests."""
        return RankFigures(
            **asdict(self._ledger.snapshot()),
            faults=self._faults.counts(),
            breakers=self._faults.transitions(),
            lanes=self._threads_alive(),
            quarantined_rows=self._threads.quarantined_rows(),
        )

    def _threads_alive(self) -> dict[str, bool]:
        return {thread.name: thread.alive for thread in self._threads.current()}

    def problems(self) -> frozenset[state.Problem]:
        """What limits the cache, as far as this rank knows."""
        problems = {problem for tier in self.parts.watched_tiers if (problem := tier.problem(writes=True))}
        if not self.parts.client.has_joined():
            problems.add(state.NOT_JOINED)
        elif any(self._threads.breakers().values()):
            problems.add(state.UNAVAILABLE)
        if not all(thread.alive for thread in self._threads.current()):
            problems.add(state.THREAD_DOWN)
        return frozenset(problems)

    def new_problems(self) -> list[state.RankProblems]:
        """For `LedgerWorkerMetadata.problems`. Empty unless they have changed since the last call."""
        before, self._told_problems = self._told_problems, self.problems()
        return [] if before == self._told_problems else [(self._rank, self._told_problems)]

    def telemetry(self) -> Figures:
        """What vLLM's stats have not heard yet (vLLM hook `get_kv_connector_stats`, after `collect`); mostly nothing."""
        if not (self.meter.on and self.meter.is_due(busy=bool(self._unreported) and not self._ledger.is_idle())):
            return {}
        with self._faults.contained("metrics"):
            return self._figures()
        return {}

    def _figures(self) -> Figures:
        rank = str(self._rank)
        figures = readings.of_jobs(rank, self._ledger.census())
        breakers = self._threads.breakers()
        for tier in self.parts.watched_tiers:
            breakers |= tier.breakers()
        figures |= readings.of_threads(rank, self._faults, breakers, self._threads_alive())
        figures[metrics.STORE_JOINED.series(rank)] = self.parts.client.has_joined()
        if self.threads is not None:
            figures[metrics.QUARANTINED.series(rank, "staging")] = self.threads.quarantined_rows()
        return self.meter.take(figures)

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until no job is open on this rank."""
        return self._ledger.wait_idle(timeout_s)

    def close(self) -> None:
        """Drop the queued jobs, end the threads, and close the client. A second call does nothing.

        Whatever hangs, this returns within `shutdown_timeout_s` and the time that vLLM grants (`shutdown_budget_s`).
        """
        if self._closed:
            return
        self._closed = True
        deadline = real_time() + shutdown_budget_s(self._settings.shutdown_timeout_s)
        self._drop(self._ledger.apply_verdicts(confirmed=(), refused=self._unreported), "shutdown")
        for kind in Kind:
            self._faults.dropped("shutdown", self._ledger.drop_queued(kind))
        self._threads.ask_to_stop()
        for thread in self._threads.every():
            if not thread.join(max(0.1, deadline - real_time())):
                self._give_up_thread(thread)
        self._threads.end_waiting()
        self._threads.await_discards(max(0.0, deadline - real_time()) / 2)
        for keeper in self._threads.keepers:
            keeper.close(max(0.0, deadline - real_time()) / 2)  # the client needs the rest
        if self.parts.shared is not None:
            self.parts.shared.close()
        self.parts.client.close(max(0.1, deadline - real_time()))
        for tier in self.parts.watched_tiers:
            tier.close(max(0.0, deadline - real_time()))
        self._faults.flush()

    def _give_up_thread(self, thread: WorkerThread[Any]) -> None:
        """Give up a thread that is still inside a call at shutdown. A staged call can reach only its slot, so its jobs may end."""
        logger.warning("rank %d: the thread %s is still inside a store call at shutdown", self._rank, thread.name)
        if not self.parts.storage.is_direct:
            self._count_stuck(sum(self._ledger.give_up(job_id) for job_id in running_jobs(thread)))

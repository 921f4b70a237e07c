"""Turns the scheduler side's decisions into metrics, KV events and the event trace."""

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec

from kvledger.observe import metrics, readings
from kvledger.observe.meter import UNKNOWN, Figures, Meter
from kvledger.observe.savings import Savings, TokenTime
from kvledger.observe.trace import TraceRecorder, short
from kvledger.protocol import Abandoned, Copied, Emission, Job, Kind, Ledger, Released, Report, Settled
from kvledger.runtime.faults import Faults

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request

    from kvledger.observe.events import Described, StoreEvents
    from kvledger.observe.store_watch import StoreWatch

P = ParamSpec("P")


def _contained(method: "Callable[Concatenate[Observer, P], None]") -> "Callable[Concatenate[Observer, P], None]":
    """Make an exception in this method a fault. It may cost metrics or events, but must not end the engine."""

    @functools.wraps(method)
    def call(self: "Observer", /, *arguments: P.args, **named: P.kwargs) -> None:
        try:
            method(self, *arguments, **named)
        except Exception:
            # Entered only now, because that takes four calls.
            with self.faults.contained("metrics, events or recording"):
                raise

    return call


class Observer:
    """Is told of each action of the scheduler side, and passes it on to the metrics, the KV events and the event trace.

    So the parts that decide need not know which of these are enabled. The observer itself decides nothing. Most methods
    are named after an action of the model. `names` gives the names of a request's blocks.
    """

    def __init__(
        self,
        ledger: Ledger,
        meter: Meter,
        recorder: TraceRecorder | None,
        names: "Callable[[Request], Sequence[bytes] | None]",
        faults: Faults,
        steps_in_flight: int = 1,
    ) -> None:
        self.meter = meter
        self.faults = faults
        self.events: StoreEvents | None = None
        """None if vLLM publishes no KV events."""
        self.store: StoreWatch | None = None
        self._store_readings: Mapping[str, float] = {}
        self.token_time = TokenTime(steps_in_flight)
        self._savings: Savings | None = None
        self._asks_for_disks = False
        self._ledger = ledger
        self._recorder = recorder
        self._names = names
        self._job_times = readings.JobTimes(meter)
        self._copied: dict[int, set[int]] = {}  # job -> ranks that have copied its blocks
        self._hit_tokens = self._loads = 0

    def collect_stats(self, cache: "KVCacheManager", store: "StoreWatch | None", *, asks_for_disks: bool) -> None:
        """vLLM collects statistics: also count where hits come from, and what time they save."""
        self.store = store
        self._savings = self._savings or Savings(self.meter, cache, self.token_time)
        self._asks_for_disks = asks_for_disks

    def _record(self, action: str, **fields: Any) -> None:
        if self._recorder is not None:
            self._recorder.record(action, **fields)

    def _table(self, request: "Request", table: Sequence[int]) -> dict[str, Any]:
        names = (self._names(request) or ())[: len(table)]
        generation = self._ledger.generation(request.request_id)
        return {"req": request.request_id, "gen": generation, "table": list(table), "hashes": list(map(short, names))}

    @_contained
    def begin_generation(self, request: "Request", table: Callable[[str], Sequence[int]], tokens: int) -> None:
        if self._recorder is not None:
            self._record("BeginGeneration", external=tokens, **self._table(request, table(request.request_id)))

    @_contained
    def end_generation(self, request_id: str, why: str) -> None:
        """A generation ends. Call this while the ledger still has it."""
        self._record("EndGeneration", req=request_id, gen=self._ledger.generation(request_id), why=why)

    @_contained
    def end_request(self, request_id: str) -> None:
        """The request ended without a generation."""
        self._record("EndRequest", req=request_id)

    @_contained
    def accept_load(self, request_id: str, tokens: int, on_disk: int | None) -> None:
        if self._savings is not None:
            self._savings.accept(request_id, tokens, self.known_on_disk(on_disk))

    def known_on_disk(self, on_disk: int | None) -> int | None:
        """`on_disk`, or None if it is unreliable: the store has Mooncake's SSD tier, and the lookups do not ask what lies there."""
        unasked = self.store is not None and self.store.uses_disks and not self._asks_for_disks
        return None if unasked else on_disk

    def hit_sources(self, request_id: str) -> dict[str, int]:
        """Tokens by source of the load that was just accepted; empty without statistics."""
        return self._savings.sources(request_id) if self._savings is not None else {}

    @_contained
    def emit_load(self, request: "Request", job: Job, indices: Sequence[int], tokens: int) -> None:
        self._hit_tokens += tokens
        self._loads += 1
        if self._savings is not None:
            self._savings.emit_load(request.request_id, job.job_id)
        if self.events is not None:
            self.events.begin(job, request, indices)
        if self._recorder is not None:
            self._record("EmitLoad", req=request.request_id, gen=job.generation, **_fields(job))

    @_contained
    def emit_store(self, request: "Request", storable: int, emission: Emission) -> None:
        if self.events is not None and emission.job is not None:
            self.events.begin(emission.job, request, emission.indices)
        if self._recorder is not None and emission.changed:
            frontier, retry = self._ledger.progress(request.request_id)
            fields = self._table(request, emission.table) | _fields(emission.job)
            self._record("EmitStore", storable=storable, frontier=frontier, retry=retry, **fields)

    @_contained
    def defer(
        self, request: "Request", indices: Sequence[int], names: Sequence[bytes], kept: "list[Described]"
    ) -> None:
        """The request will be gone when these blocks are saved, so their events are made now, and added to `kept`."""
        if self.events is not None:
            kept += self.events.describe(request, indices, names)

    @_contained
    def write_back(self, job: Job, described: "Sequence[Described]") -> None:
        if self.events is not None:
            self.events.begin_described(job, described)

    @_contained
    def step(self, jobs: Iterable[Job], now: float) -> None:
        """These jobs go to the ranks."""
        self._job_times.begin(jobs, now)

    @_contained
    def begin_step(self, output: "SchedulerOutput", clock: Callable[[], float]) -> None:
        self.token_time.begin(output, clock)

    @_contained
    def end_step(self, clock: Callable[[], float]) -> None:
        self.token_time.end(clock)
        if self._savings is not None:
            self._savings.end_step()

    @_contained
    def apply_copied(self, copied: Copied) -> None:
        if self._recorder is not None:
            self._copied.setdefault(copied.job_id, set()).update(copied.ranks)
            for rank in copied.ranks:
                self._record("ApplyCopied", job=copied.job_id, rank=rank)

    @_contained
    def apply_abandoned(self, word: Abandoned) -> None:
        """A load is abandoned. Call this only for the first message about its job."""
        self._record("ApplyAbandoned", job=word.job_id, rank=word.ranks[0])

    @_contained
    def apply_report(self, report: Report, settled: Settled | None, now: float) -> None:
        if settled is not None:
            self._job_times.end(settled.job, now)
            if self._savings is not None:
                self._savings.settle(settled)
            if self.events is not None:
                self.events.end(settled, self._ledger.epoch, now)
        if self._recorder is None:
            return
        copied = self._copied.get(report.job_id, set()) if settled is None else self._copied.pop(report.job_id, set())
        # Ranks that still read the blocks come last, because the release must follow the last reader at once.
        ranks = sorted(report.ranks, key=lambda rank: rank not in copied)
        for rank in ranks:
            fields: dict[str, Any] = {"rank": rank, "result": report.result.name, "bad": list(report.bad)}
            if settled is not None and rank == ranks[-1]:
                fields["retry"] = self._ledger.progress(settled.request_id)[1]
            self._record("ApplyReport", job=report.job_id, **fields)

    @_contained
    def release(self, released: Sequence[Released]) -> None:
        for one in released:
            self._record("Release", job=one.job_id, blocks=one.block_ids)

    @_contained
    def forget(self, hashes: Sequence[bytes], asked_at: float, gone: Sequence[bytes]) -> None:
        if self.events is not None:
            self.events.gone(gone, asked_at)
        if self._recorder is not None:
            self._record("Forget", names=list(map(short, hashes)))

    @_contained
    def reset(self, loading: set[str], now: float) -> None:
        if self.events is not None:
            self.events.reset(now)
        self._record("Reset", epoch=self._ledger.epoch, loading=sorted(loading))

    @_contained
    def cache_emptied(self) -> None:
        if self.events is not None:
            self.events.reset(math.inf)

    def snapshot(self) -> dict[str, Any]:
        """Figures for the demo and tests; plain values."""
        return figures_of(self._ledger, self._hit_tokens, self._loads, self.faults.counts())

    def telemetry(self, of_lookups: Mapping[str, float], hits_declined: int, now: float) -> Figures:
        """The figures that have changed since the last call."""
        figures = readings.of_ledger(self._ledger.snapshot(), mute=self._ledger.mute)
        figures[metrics.HITS_DECLINED.series()] = hits_declined
        figures |= self._job_times.readings(now) | readings.of_threads(metrics.SCHEDULER, self.faults, {}, {})
        news = self.meter.take({**figures, **of_lookups})
        if self.store is not None:
            before, self._store_readings = self._store_readings, self.store.readings
            # Only the time of the last reading still holds when the master or a tier has stopped answering.
            news |= {series: UNKNOWN for series in before if not series.startswith(metrics.STORE_READ_AT.name)}
            news.update(self._store_readings)  # changed or not, because vLLM's log forgets them after each line
        return news

    def close(self) -> None:
        self.faults.flush()
        if self.store is not None:
            self.store.close()
        if self._recorder is not None:
            self._recorder.close()


def figures_of(ledger: Ledger, hit_tokens: int, loads: int, faults: dict[str, int]) -> dict[str, Any]:
    """The observer's part of the connector's `snapshot()`."""
    counts = ledger.snapshot()
    return {
        "blocks_pinned": counts.pins.blocks,
        "blocks_pinned_max": counts.pins.blocks_max,
        "max_pinned": counts.pins.max_blocks,
        "open_jobs": counts.open_jobs,
        "generations": counts.generations,
        "mute": ledger.mute,
        "store_jobs": counts.settled[Kind.STORE.value],
        "load_jobs": counts.settled[Kind.LOAD.value],
        "declined": counts.declined,
        "hit_tokens": hit_tokens,
        "loads_accepted": loads,
        "faults": faults,
    }


def _fields(job: Job | None) -> dict[str, Any]:
    if job is None:
        return {"job": None}
    return {"job": job.job_id, "blocks": list(job.block_ids), "names": list(map(short, job.hashes))}

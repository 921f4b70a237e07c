"""The lanes of one rank: which there are, what each runs, and what becomes of the work of one that died.

Staged: `store` copies blocks into slots, `put` sends slots, and two or more lanes load pieces of jobs
(`load_queue.py`). Direct: one lane for stores, and two for loads (over TCP one).
Loads never wait for stores, nor stores for loads. A staged lane whose call has gone silent gets a new thread (`silence.py`).
"""

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import torch

from kvledger.background import RESTART_PAUSE_S, START_TIMEOUT_S, WorkerThread
from kvledger.cgroups import usable_cores
from kvledger.config import Settings
from kvledger.errors import ConfigError
from kvledger.protocol import Breaker, Job, Kind, Result
from kvledger.worker.context import RankContext
from kvledger.worker.direct_store import DirectStore
from kvledger.worker.fence import Fence
from kvledger.worker.gpudirect import choose_flush
from kvledger.worker.load_queue import LoadPiece, LoadQueue
from kvledger.worker.loads import DirectLoad, StagedLoad
from kvledger.worker.send_queue import SendQueue, SlotBatch
from kvledger.worker.staged_store import StagedStore
from kvledger.worker.staging import StagingArea
from kvledger.worker.transfer import Transfer

logger = logging.getLogger(__name__)

TRAILER_AREA_BYTES = 4 << 20
"""Direct transfers: host memory of each lane for trailers. It is enough for hundreds of calls in quarantine."""
LOAD_LANES = 2
"""The fewest lanes for loads: one copies into blocks or prepares its call while the other waits for the store."""
MOST_LOAD_LANES = 8
PIECE_BYTES = 32 << 20
"""Of a staged load. Smaller pieces spread better over the lanes, but each piece costs a call to the master."""
TCP_QUEUE = 2048
"""Address ranges that Mooncake's TCP transport can queue."""
SPARES_PER_LANE = {Kind.LOAD: 3, Kind.STORE: 1}
"""So many threads may hang in the place of one lane. More puts could overflow the TCP queue of the silent owner."""

Stage = list[WorkerThread[Any]]
"""Lanes that do the same."""


class TransferThreads:
    """All lanes of a rank. `fence_of` hands out what was recorded when a job was accepted, once."""

    def __init__(
        self, settings: Settings, context: RankContext, fence_of: Callable[[int], Fence], load_lanes: int = LOAD_LANES
    ) -> None:
        self._load_lanes = load_lanes
        self._load_queue: LoadQueue | None = None
        self._settings = settings
        self._context = context
        self._fence_of = fence_of
        self._direct = settings.is_direct
        self._areas: list[StagingArea] = []
        self._send_queue = SendQueue(context.clock)
        self._registered: set[int] = set()
        self._silent: dict[WorkerThread[Any], Kind] = {}
        """Threads in a silent call, replaced or not."""
        self._replaced: dict[Kind, Stage] = {kind: [] for kind in Kind}
        """Threads that end when their present work does."""
        self.store: StagedStore | DirectStore
        self.loads: list[Transfer]
        self.stages: dict[Kind, list[Stage]] = self._direct_stages() if self._direct else self._staged_stages()
        """What a job of each kind passes, one after the other."""

    # -- who does what -------------------------------------------------------

    def _direct_stages(self) -> dict[Kind, list[Stage]]:
        flush = choose_flush(self._context.device, self._settings.protocol)
        self.register_blocks()
        store = self.store = DirectStore(self._context, self._breaker(), self._trailers())
        # Over TCP a second lane would only share Mooncake's one queue of address ranges.
        lanes = 1 if self._settings.protocol == "tcp" else LOAD_LANES
        self.loads = [DirectLoad(self._context, self._breaker(), self._trailers(), flush) for _ in range(lanes)]
        return {
            Kind.STORE: [[self._job_lane("store", Kind.STORE, store.run)]],
            Kind.LOAD: [[self._job_lane(_load_name(n), Kind.LOAD, load.run) for n, load in enumerate(self.loads)]],
        }

    def _staged_stages(self) -> dict[Kind, list[Stage]]:
        store = self.store = StagedStore(
            self._context,
            self._breaker(),
            self._staging(self._context.shared.allocate if self._context.shared else None),
            self._send_queue,
            refused_retry_s=self._settings.refused_retry_s,
        )
        lanes = self._load_lanes
        load = StagedLoad(self._context, self._breaker(), self._staging(threads=lanes))
        self.loads = [load]
        most = min(load.staging.batch_objects, len(load.staging) // (2 * lanes), _ranges(self._settings) // 3 // lanes)
        queue = self._load_queue = LoadQueue(
            load, self._fence_of, lanes=lanes, piece_objects=most, piece_bytes=PIECE_BYTES
        )
        return {
            Kind.STORE: [[self._job_lane("store", Kind.STORE, store.gather)], [self._put_lane(store)]],
            Kind.LOAD: [[self._piece_lane(_load_name(number), queue) for number in range(lanes)]],
        }

    def _piece_lane(self, name: str, queue: LoadQueue) -> WorkerThread[LoadPiece]:
        def lost(lane: WorkerThread[LoadPiece], piece: LoadPiece | None, error: BaseException, over: bool) -> None:
            if piece is not None:
                queue.lost(piece)
            self._died(Kind.LOAD, lane, error, over)
            if not any(other.alive for other in self.stages[Kind.LOAD][0]):
                queue.give_up_waiting()

        return WorkerThread(name, take=queue.take, run=queue.run, prepare=self._prepare, lost=lost)

    def _job_lane(self, name: str, kind: Kind, run: Callable[[Job, Fence], None]) -> WorkerThread[Job]:
        ledger = self._context.ledger
        return WorkerThread(
            name,
            take=lambda stopping: ledger.next_job(kind, stopping),
            run=lambda job: run(job, self._fence_of(job.job_id)),
            prepare=self._prepare,
            lost=lambda lane, job, error, over: self._job_lost(kind, lane, job, error, over),
        )

    def _put_lane(self, store: StagedStore) -> WorkerThread[list[SlotBatch]]:
        def lost(
            lane: WorkerThread[list[SlotBatch]], batches: list[SlotBatch] | None, error: BaseException, over: bool
        ) -> None:
            store.lost(batches or [])
            self._died(Kind.STORE, lane, error, over)
            if over:
                self._end_waiting_stores()

        return WorkerThread(
            "put",
            take=lambda stopping: self._send_queue.take(store.staging.batch_objects, stopping),
            run=store.send,
            prepare=lambda: None,
            lost=lost,
        )

    def _prepare(self) -> None:
        device = self._context.device
        if device.type not in ("cpu", "meta"):
            accelerator = torch.get_device_module(device)
            accelerator.set_device(device)
            accelerator.set_stream(accelerator.Stream(device))

    def _breaker(self) -> Breaker:
        return Breaker(threshold=self._settings.breaker_failures, initial_s=self._settings.breaker_open_s)

    def _staging(self, allocate_shared: Callable[[int], Any] | None = None, threads: int = 1) -> StagingArea:
        ranges = max(1, _ranges(self._settings) // (1 + LOAD_LANES))  # a staged object is one range
        area = StagingArea(
            total_bytes=self._settings.staging_bytes // len(Kind),
            batch_bytes=min(self._settings.max_batch_bytes, ranges * self._context.largest.object_bytes),
            object_bytes=self._context.largest.object_bytes,
            trailer_bytes=self._context.checksum.trailer_bytes,
            pin_memory=self._context.device.type == "cuda",
            quarantine_s=self._settings.quarantine_s,
            clock=self._context.clock,
            allocate_shared=allocate_shared,
            threads=threads,
        )
        area.register(self._context.client.register)
        self._areas.append(area)
        return area

    def _trailers(self) -> StagingArea:
        size = self._context.checksum.trailer_bytes
        segments = max(layout.segments_per_object for layout in self._context.layouts.values())
        area = StagingArea(
            total_bytes=TRAILER_AREA_BYTES,
            batch_bytes=objects_per_call(self._settings, segments, self._context.largest.object_bytes, bool(size))
            * (size or 1),
            object_bytes=size or 1,
            pin_memory=False,
            quarantine_s=self._settings.quarantine_s,
            clock=self._context.clock,
        )
        area.register(self._context.client.register)
        return area

    # -- memory --------------------------------------------------------------

    def register_blocks(self) -> None:
        """Direct transfers: the store's client knows the memory of the KV cache from now on.

        Raises:
            StoreError: it refuses.
        """
        regions = {region for layout in self._context.layouts.values() for region in layout.regions()}
        for address, size in regions if self._direct else ():
            if address not in self._registered:
                self._context.client.register(address, size)
                self._registered.add(address)

    def unregister_blocks(self) -> None:
        """Undo `register_blocks`: other memory will lie at these addresses. Nothing may be on its way."""
        while self._registered:
            self._context.client.unregister(self._registered.pop())

    # -- life ----------------------------------------------------------------

    def lanes(self) -> Iterator[WorkerThread[Any]]:
        """Every lane once."""
        for stages in self.stages.values():
            for stage in stages:
                yield from stage

    def breakers(self) -> dict[str, bool]:
        """Whether stores and loads are held back after failures."""
        return {
            Kind.STORE.value: self.store.breaker.is_open,
            Kind.LOAD.value: any(load.breaker.is_open for load in self.loads),
        }

    def quarantined_rows(self) -> int:
        """Rows of staging memory in quarantine."""
        return sum(area.quarantined() for area in self._areas)

    def start(self, rank: int) -> None:
        """Start every lane; one that is not ready in time says so."""
        for lane in self.lanes():
            if not lane.start():
                logger.error(
                    "kvledger rank %d: the %s lane is not ready (a failure, or longer than %g s); until it is, its jobs "
                    "are dropped",
                    rank,
                    lane.name,
                    START_TIMEOUT_S,
                )

    def discard(self, jobs: Iterable[Job]) -> None:
        """Remove the objects of these store jobs, without holding up the step. This happens only after a bug."""
        keys = [key for job in jobs for key in self._context.names(job)]
        threading.Thread(target=self._context.remove, args=(keys,), name="kvledger-discard", daemon=True).start()

    def silent_loads(self) -> set[int]:
        """Ids of the loads that are in a silent call. Also gives each staged lane in such a call a new thread, if it may."""
        for thread in self._context.silence.newly_silent():
            self._note_silent(thread)
        if not self._silent:
            return set()
        still = self._context.silence.threads()
        self._silent = {lane: kind for lane, kind in self._silent.items() if lane.ident in still}
        for kind, stages in self.stages.items() if not self._direct else ():
            self._replace_silent(kind, stages[-1])
        return {job for lane, kind in self._silent.items() if kind is Kind.LOAD for job in running_jobs(lane)}

    def _note_silent(self, thread: int) -> None:
        for kind, stages in self.stages.items():
            for lane in (lane for lane in stages[-1] if lane.ident == thread):
                self._silent[lane] = kind
                then = "its request is computed" if kind is Kind.LOAD else "the save goes on waiting"
                meaning = f"no answer within {self._settings.silence_timeout_s:g} s (silence_timeout_s); {then}"
                self._context.faults.record(f"{kind.value} call silent", meaning)

    def _replace_silent(self, kind: Kind, stage: Stage) -> None:
        self._replaced[kind] = replaced = [lane for lane in self._replaced[kind] if lane.running is not None]
        for index, lane in enumerate(stage):
            if lane in self._silent and len(replaced) < SPARES_PER_LANE[kind] * len(stage):
                lane.ask_to_stop()
                replaced.append(lane)
                lane.lower_priority()  # a thread that waits in Mooncake spins, and would take a core from the engine
                spare = lane.successor()
                spare.start()
                stage[index] = spare
        if kind is Kind.LOAD and self._load_queue is not None and all(lane in self._silent for lane in stage):
            self._load_queue.give_up_waiting()

    def obstacle(self, kind: Kind, given_up: Collection[int]) -> str:
        """Why no job of this kind can be run now; empty if it can."""
        for stage in self.stages[kind]:
            alive = [lane for lane in stage if lane.alive]
            if not alive:
                return f"{stage[0].name} lane is down"
            if all(self._is_stuck(lane, given_up) for lane in alive):
                return f"{stage[0].name} lane is inside a call that does not end"
        return ""

    def over(self) -> frozenset[Kind]:
        """Kinds of jobs that nobody here will ever run again: all lanes of one of their stages have died for good."""
        return frozenset(
            kind for kind, stages in self.stages.items() if any(all(lane.over for lane in s) for s in stages)
        )

    def _is_stuck(self, lane: WorkerThread[Any], given_up: Collection[int]) -> bool:
        running = running_jobs(lane)
        return bool(running) and running <= set(given_up)

    def threads(self) -> list[WorkerThread[Any]]:
        """Every lane, and the threads that lanes have left behind in silent calls."""
        return [*self.lanes(), *(lane for replaced in self._replaced.values() for lane in replaced)]

    def running(self) -> set[int]:
        """Ids of the jobs that some lane is in, given up or not."""
        return {job_id for lane in self.threads() for job_id in running_jobs(lane)}

    def ask_to_stop(self) -> None:
        """Each lane ends after its current work."""
        for lane in self.lanes():
            lane.ask_to_stop()
        for area in self._areas:
            area.close()
        self._context.ledger.wake()
        self._send_queue.wake()

    def end_waiting(self) -> None:
        """Once the lanes have ended: report the jobs whose objects nobody will move any more."""
        if self._load_queue is not None:
            self._load_queue.give_up_waiting()
        self._end_waiting_stores()

    def _end_waiting_stores(self) -> None:
        left = self.store.give_up_waiting() if isinstance(self.store, StagedStore) else 0
        if left:
            self._context.faults.record("store not sent", "copied blocks that nobody will send any more", count=left)

    # -- death ---------------------------------------------------------------

    def _job_lost(self, kind: Kind, lane: WorkerThread[Job], job: Job | None, error: BaseException, over: bool) -> None:
        """A lane died: report its job (nobody knows what was moved), and those that wait if nobody else runs them."""
        ledger = self._context.ledger
        if job is not None and ledger.proceed(job.job_id):
            bad = tuple(range(len(job.block_ids)))
            if self._direct:
                ledger.quarantine(job.job_id, bad)
            else:
                ledger.finish(job.job_id, Result.INDETERMINATE, bad)
        self._died(kind, lane, error, over)

    def _died(self, kind: Kind, lane: WorkerThread[Any], error: BaseException, over: bool) -> None:
        """Runs in the lane."""
        stage = next((stage for stage in self.stages[kind] if lane in stage), self.stages[kind][-1])
        others = any(other.alive for other in stage)
        ends, then = "died", f"it starts again in {RESTART_PAUSE_S:g} s; if this comes again, report it"
        if over and others:
            ends, then = "ended", f"it died too often; another goes on with every {kind.value}; report it"
        elif over:
            ends = "ended"
            then = f"it died too often: from now on this rank only computes and will {kind.value} nothing; restart vLLM"
        cause = f"{type(error).__name__}: {error!s:.300}"
        self._context.faults.record(f"{lane.name} lane {ends}", f"{cause}; {then}", level=logging.ERROR, error=error)
        if not others:
            dropped = self._context.ledger.drop_queued(kind)
            if dropped:
                self._context.faults.dropped(f"{lane.name} lane is down", dropped)


def running_jobs(lane: WorkerThread[Any]) -> set[int]:
    """Ids of the jobs whose work a lane is in."""
    work = lane.running
    if work is None:
        return set()
    if isinstance(work, LoadPiece):
        return {work.run.job.job_id}
    return {work.job_id} if isinstance(work, Job) else {batch.job.job_id for batch in work}


def load_lanes(settings: Settings, ranks: int) -> int:
    """Lanes for staged loads. The ranks of an engine together leave half of the cores to vLLM and the store."""
    spare = usable_cores() // (2 * ranks)
    return settings.load_threads or max(LOAD_LANES, min(spare, MOST_LOAD_LANES))


def _load_name(number: int) -> str:
    return f"load {number + 1}" if number else "load"


def _ranges(settings: Settings) -> int:
    """Address ranges in all calls of a rank together."""
    return (
        min(settings.max_segments_in_flight, TCP_QUEUE)
        if settings.protocol == "tcp"
        else settings.max_segments_in_flight
    )


def objects_per_call(settings: Settings, segments: int, size: int, trailer: bool = False) -> int:
    """Direct transfers: objects of so many segments and bytes in one call, such that the calls of both lanes together stay
    below the limits.

    Mooncake's TCP transport hangs when its queue of segments is full. Other transports have no such queue, but Mooncake holds
    Python's interpreter lock while it reads the list of segments.

    Raises:
        ConfigError: a single object is too much.
    """
    room = min(settings.max_segments_in_flight // len(Kind), TCP_QUEUE)
    most = min(settings.max_batch_bytes // size, max(1, _ranges(settings) // len(Kind) // (segments + trailer)))
    if most < 1 or (settings.protocol == "tcp" and segments > room):
        raise ConfigError(
            field="transfer_mode",
            value="direct",
            remedy=f"one block is {segments} segments of {size} bytes together, "
            "more than max_segments_in_flight / 2 or max_batch_bytes allow; use transfer_mode staged",
        )
    return most

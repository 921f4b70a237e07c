"""The transfer threads of one rank, and what becomes of the work of a thread that died.

`staged.py` and `direct.py` say which threads there are. Loads never wait for saves, nor saves for loads.
The labels of metrics, and so the kinds of faults, call a thread a "lane".
"""

import abc
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any

import torch

from kvledger.mooncake.host.cgroups import usable_cores
from kvledger.protocol import Discard, Job, Kind
from kvledger.runtime.background import RESTART_PAUSE_S, START_TIMEOUT_S, WorkerThread, call_in_thread
from kvledger.settings.config import Settings
from kvledger.worker.fence import Fence
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.transfer.base import Transfer
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.load.pieces import LoadPiece
from kvledger.worker.transfer.save.direct import DirectSave
from kvledger.worker.transfer.save.staged import StagedSave
from kvledger.worker.transfer.suspects import remove_from_memory

logger = logging.getLogger(__name__)

LOAD_THREADS = 2
"""The fewest threads for loads: one copies into blocks or prepares its call while the other waits for the store."""
MOST_LOAD_THREADS = 8
TCP_QUEUE = 2048
"""Address ranges that Mooncake's TCP transport can queue."""

Stage = list[WorkerThread[Any]]
"""Threads that do the same."""


class RankThreads:
    """What the hooks ask of a rank's threads. This class answers for a rank without a KV cache, which has no threads."""

    device = torch.device("cpu")
    layouts: Mapping[int, CacheLayout] = {}
    keepers: Sequence[Keeper] = ()
    stages: Mapping[Kind, list[Stage]] = {}
    """What a job of each kind passes, one after the other."""

    def current(self) -> Iterator[WorkerThread[Any]]:
        """The threads that take work."""
        for stages in self.stages.values():
            for stage in stages:
                yield from stage

    def every(self) -> list[WorkerThread[Any]]:
        """The current threads, and replaced threads that are still in a silent call."""
        return [*self.current()]

    def running(self) -> set[int]:
        """Ids of the jobs that some thread is in, given up or not."""
        return {job_id for thread in self.every() for job_id in running_jobs(thread)}

    def register_blocks(self) -> None:
        """Direct transfers: the store's client knows the memory of the KV cache from now on. Raises StoreError."""

    def unregister_blocks(self) -> None:
        """Undo `register_blocks`: other memory will lie at these addresses. Nothing may be on its way."""

    def end_waiting(self) -> None:
        """Staged transfers, once the threads have ended: report the jobs whose objects nobody will move any more."""

    def quarantined_rows(self) -> int:
        """Rows of staging memory in quarantine."""
        return 0

    def packed_share(self) -> float | None:
        """The stored size of recent objects, as a share of their plain size. None if that is not known."""
        return None

    def obstacle(self, kind: Kind, given_up: Collection[int]) -> str:  # noqa: ARG002
        """Why no job of this kind can be run now; empty if it can."""
        return "no KV cache layers"

    def dead_kinds(self) -> frozenset[Kind]:
        return frozenset(Kind)

    def breakers(self) -> dict[str, bool]:
        """Whether saves and loads are held back after failures."""
        return {}

    def silent_loads(self) -> set[int]:
        """Ids of the loads that are in a silent call (`silence.py`)."""
        return set()

    def discard(self, discards: Sequence[Discard]) -> None:
        """Remove these objects from the store's memory, without holding up the step. This happens only after a bug or a NaN."""

    def await_discards(self, timeout_s: float) -> None:
        """Wait for the removals that have begun. Otherwise wrong objects would outlive an engine that ends right after a NaN."""

    def ask_to_stop(self) -> None:
        """Each thread ends after its current work."""


class TransferThreads(RankThreads, abc.ABC):
    """`fence_of` hands out what was recorded when a job was accepted, once."""

    save: StagedSave | DirectSave
    loads: list[Transfer]

    def __init__(self, settings: Settings, context: RankContext, fence_of: Callable[[int], Fence]) -> None:
        self._settings = settings
        self._context = context
        self._fence_of = fence_of
        self.layouts = context.objects.layouts
        self.device = context.objects.device
        self._silent: dict[WorkerThread[Any], Kind] = {}
        """Threads in a silent call, replaced or not."""
        self._discards: list[Future[None]] = []

    # -- what differs between the transfer modes -----------------------------

    @abc.abstractmethod
    def _report_lost(self, job_id: int, bad: tuple[int, ...]) -> None:
        """Report a job whose thread has died. Nobody knows what was moved."""

    def _replace_silent(self) -> None:
        """Staged transfers: give a new thread the place of each thread in a silent call."""

    # -- for both modes ------------------------------------------------------

    def _job_thread(self, name: str, kind: Kind, run: Callable[[Job, Fence], None]) -> WorkerThread[Job]:
        ledger = self._context.ledger

        def lost(thread: WorkerThread[Job], job: Job | None, error: BaseException, for_good: bool) -> None:
            if job is not None and ledger.proceed(job.job_id):
                self._report_lost(job.job_id, tuple(range(len(job.block_ids))))
            self._died(kind, thread, error, for_good)

        return WorkerThread(
            name,
            take=lambda stopping: ledger.next_job(kind, stopping),
            run=lambda job: run(job, self._fence_of(job.job_id)),
            prepare=self._prepare,
            lost=lost,
        )

    def _prepare(self) -> None:
        if self.device.type not in ("cpu", "meta"):
            torch.get_device_module(self.device).set_device(self.device)

    def breakers(self) -> dict[str, bool]:
        return {kind.value: not self._context.store_health.is_up(kind.value) for kind in Kind}

    def start(self, rank: int) -> None:
        """Start every thread. A thread that is not ready in time is logged."""
        for thread in self.current():
            if not thread.start():
                logger.error(
                    "kvledger rank %d: the thread %s is not ready (a failure, or longer than %g s); until it is, its jobs "
                    "are dropped",
                    rank,
                    thread.name,
                    START_TIMEOUT_S,
                )

    def discard(self, discards: Sequence[Discard]) -> None:
        def remove() -> None:
            with self._context.faults.contained("the removal of wrong objects"):
                remove_from_memory(self._context, discards)

        self._discards = [one for one in self._discards if not one.done()]
        self._discards.append(call_in_thread("kvledger-discard", remove))

    def await_discards(self, timeout_s: float) -> None:
        wait(self._discards, timeout_s)

    def silent_loads(self) -> set[int]:
        for ident in self._context.store.calls.silence.newly_silent():
            self._note_silent(ident)
        if not self._silent:
            return set()
        still = self._context.store.calls.silence.threads()
        self._silent = {thread: kind for thread, kind in self._silent.items() if thread.ident in still}
        self._replace_silent()
        return {job for thread, kind in self._silent.items() if kind is Kind.LOAD for job in running_jobs(thread)}

    def _note_silent(self, ident: int) -> None:
        for kind, stages in self.stages.items():
            for thread in (thread for thread in stages[-1] if thread.ident == ident):
                self._silent[thread] = kind
                then = "its request is computed" if kind is Kind.LOAD else "the save goes on waiting"
                meaning = f"no answer within {self._settings.silence_timeout_s:g} s (silence_timeout_s); {then}"
                self._context.faults.record(f"{kind.value} call silent", meaning)

    def obstacle(self, kind: Kind, given_up: Collection[int]) -> str:
        for stage in self.stages[kind]:
            alive = [thread for thread in stage if thread.alive]
            if not alive:
                return f"{stage[0].name} lane is down"
            if all((running := running_jobs(thread)) and running <= set(given_up) for thread in alive):
                return f"{stage[0].name} lane is inside a call that does not end"
        return ""

    def dead_kinds(self) -> frozenset[Kind]:
        """Kinds of jobs that this rank will never run again: all threads of one of their stages have died for good."""
        return frozenset(
            kind for kind, stages in self.stages.items() if any(all(thread.over for thread in s) for s in stages)
        )

    def ask_to_stop(self) -> None:
        for thread in self.current():
            thread.ask_to_stop()
        self._context.ledger.wake()

    def _died(self, kind: Kind, thread: WorkerThread[Any], error: BaseException, for_good: bool) -> None:
        """Runs in the thread. Drops the queued jobs if no other thread runs them."""
        stage = next((stage for stage in self.stages[kind] if thread in stage), self.stages[kind][-1])
        others = any(other.alive for other in stage)
        ends, then = "died", f"it starts again in {RESTART_PAUSE_S:g} s; if this comes again, report it"
        if for_good and others:
            ends, then = "ended", f"it died too often; another goes on with every {kind.value}; report it"
        elif for_good:
            ends = "ended"
            then = f"it died too often: from now on this rank only computes and will {kind.value} nothing; restart vLLM"
        cause = f"{type(error).__name__}: {error!s:.300}"
        self._context.faults.record(f"{thread.name} lane {ends}", f"{cause}; {then}", level=logging.ERROR, error=error)
        if not others:
            self._context.faults.dropped(f"{thread.name} lane is down", self._context.ledger.drop_queued(kind))


def running_jobs(thread: WorkerThread[Any]) -> set[int]:
    """Ids of the jobs whose work a thread is in."""
    work = thread.running
    if work is None:
        return set()
    if isinstance(work, LoadPiece):
        return {work.run.job.job_id}
    return {work.job_id} if isinstance(work, Job) else {batch.job.job_id for batch in work}


def load_threads(settings: Settings, ranks: int) -> int:
    """Threads for staged loads. The ranks of an engine together leave half of the cores to vLLM and the store."""
    spare = usable_cores() // (2 * ranks)
    return settings.load_threads or max(LOAD_THREADS, min(spare, MOST_LOAD_THREADS))


def load_thread_name(number: int) -> str:
    return f"load {number + 1}" if number else "load"


def ranges_in_flight(settings: Settings) -> int:
    """Address ranges in all calls of a rank together."""
    return (
        min(settings.max_segments_in_flight, TCP_QUEUE)
        if settings.protocol == "tcp"
        else settings.max_segments_in_flight
    )

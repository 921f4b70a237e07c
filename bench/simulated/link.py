"""Gives a rank's copies a simulated duration, by holding their reports back.

All bytes move at the copy's beginning, so other engines can find an object a little early. But the blocks stay pinned,
and a request waits for its load, for as long as the copy would take. Both connectors copy at the same speed.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from vllm.v1.outputs import KVConnectorOutput

from bench.engine import BenchEngine, Step
from bench.gpu import Timetable
from bench.scheduler import in_tree_data
from kvledger.metadata import LedgerWorkerMetadata
from kvledger.protocol import Copied, Kind, Report

STAGING_TOKENS = 3640
"""The 512 MiB that a rank of kvledger has for saves beside a GPU, in tokens of Qwen3-8B."""
PCIE_TOKEN_S = 7e-6
"""A copy into that memory, at 20 GB/s."""


class CopyTimes(NamedTuple):
    """Seconds for each token. Saves run one after the other, and so do loads."""

    save_s: float = 0.0
    load_s: float = 0.0


class Held[T]:
    """Messages that wait for their time."""

    def __init__(self) -> None:
        self._messages: list[tuple[float, T]] = []

    def add(self, due_at: float, message: T) -> None:
        self._messages.append((due_at, message))

    def next_at(self) -> float:
        return min((due_at for due_at, _ in self._messages), default=math.inf)

    def take(self, now: float) -> list[T]:
        due = [message for due_at, message in self._messages if due_at <= now]
        self._messages = [one for one in self._messages if one[0] > now]
        return due


class Link(ABC):
    """The way between a rank and the store. This class times the loads, which vLLM knows by their requests."""

    def __init__(self, engine: BenchEngine, times: CopyTimes) -> None:
        self.saved_objects = 0
        self._clock = engine.clock
        self._times = times
        self._object_tokens = engine.shape.block_size / len(engine.shape.groups)
        self._saves = Timetable(engine.clock)
        self._loads = Timetable(engine.clock)
        self._load_ends_at: dict[str, float] = {}
        self._load_seconds: dict[str, float] = {}
        self._finished_loads = Held[tuple[str, bool]]()
        """Each request, and whether its load has failed."""
        self._reports = Held[Any]()
        admit = engine.connector.update_state_after_alloc

        def admit_and_time(request: Any, blocks: Any, tokens: int) -> None:
            if tokens:
                self._load_seconds[request.request_id] = tokens * times.load_s
                self._load_ends_at[request.request_id] = self._loads.launch(tokens * times.load_s)
            admit(request, blocks, tokens)

        engine.connector.update_state_after_alloc = admit_and_time

    def next_report_at(self) -> float | None:
        """None if no report is held back."""
        moment = min(self._finished_loads.next_at(), self._reports.next_at())
        return None if moment == math.inf else moment

    def _save(self, objects: int) -> float:
        """Returns the time at which the store has these objects."""
        self.saved_objects += objects
        return self._saves.launch(objects * self._object_tokens * self._times.save_s)

    def deliver(self, told: KVConnectorOutput) -> KVConnectorOutput:
        """Takes what the rank says with a step's output. Returns what it would have said by now."""
        for request_id in told.finished_recving or ():
            has_failed = request_id in (told.failed_recving or ())
            self._finished_loads.add(self._load_ends_at[request_id], (request_id, has_failed))
        loads = dict(self._finished_loads.take(self._clock()))
        return replace(
            told,
            finished_recving=set(loads),
            failed_recving={request_id for request_id, has_failed in loads.items() if has_failed},
            kv_connector_worker_meta=self._deliver_reports(told.kv_connector_worker_meta),
        )

    def before_turn(self) -> None:  # noqa: B027 - not every connector has work then
        """In a fleet, this is a moment at which no other engine is behind this one."""

    @abstractmethod
    def after_hooks(self, step: Step) -> None:
        """The rank has got this step, and has ended the transfers that it has begun."""

    @abstractmethod
    def _deliver_reports(self, metadata: Any) -> Any:
        """Like `deliver`, for the connector's own messages."""


class InTreeLink(Link):
    """A save begins after its step's forward, and pins its blocks until the store has them."""

    def __init__(self, engine: BenchEngine, times: CopyTimes, await_transfers: Callable[[], None]) -> None:
        super().__init__(engine, times)
        self._await_transfers = await_transfers
        self._ends_at: dict[int, float] = {}
        self._put_objects = 0
        self._of_this_step: list[Any] = []
        self._behind_forward = Held[Any]()
        """The connector waits for the forward in real time, so its saves must not reach it before."""
        thread = engine.ranks[0].connector_worker.kv_send_thread
        self._start_save, thread.add_request = thread.add_request, self._of_this_step.append
        put = thread.store_service.put

        def count_and_put(keys: list[str], *arguments: Any) -> Any:
            self._put_objects += len(keys)
            return put(keys, *arguments)

        thread.store_service.put = count_and_put

    def before_turn(self) -> None:
        for job in self._behind_forward.take(self._clock()):
            self._put_objects = 0
            self._start_save(job)
            self._await_transfers()
            self._ends_at[job.store_job_id] = self._save(self._put_objects)

    def after_hooks(self, step: Step) -> None:
        for job in self._of_this_step:
            self._behind_forward.add(step.ends_at, job)
        self._of_this_step.clear()

    def _deliver_reports(self, metadata: Any) -> Any:
        for job_id in metadata.completed_saves if metadata else ():
            self._reports.add(self._ends_at.pop(job_id), job_id)
        job_ids = self._reports.take(self._clock())
        return in_tree_data.MooncakeStoreWorkerMetadata(dict.fromkeys(job_ids, 1)) if job_ids else None


class LedgerLink(Link):
    """A save begins when the scheduler confirms it, and pins its blocks until its rest fits into the staging memory."""

    def __init__(self, engine: BenchEngine, times: CopyTimes) -> None:
        super().__init__(engine, times)
        self._request_of_load: dict[int, str] = {}
        self._objects_of_save: dict[int, int] = {}
        self._ends_at: dict[int, tuple[float, float]] = {}
        """By save: the end of its copy into the staging memory, and its own end."""

    def after_hooks(self, step: Step) -> None:
        plan = step.output.kv_connector_metadata.plan
        for job in plan.jobs:
            if job.kind is Kind.LOAD:
                self._request_of_load[job.job_id] = job.reply_to
            else:
                self._objects_of_save[job.job_id] = len(job.hashes)
        for job_id in plan.confirmed:
            objects = self._objects_of_save.pop(job_id, 0)
            ends_at = self._save(objects)
            copy_s = objects * self._object_tokens * min(PCIE_TOKEN_S, self._times.save_s)
            copied_at = max(self._clock() + copy_s, ends_at - STAGING_TOKENS * self._times.save_s)
            self._ends_at[job_id] = copied_at, ends_at

    def _deliver_reports(self, metadata: Any) -> Any:
        for report in metadata.reports() if metadata else ():
            self._hold(report)
        due = self._reports.take(self._clock())
        if not due and metadata is None:
            return None
        reports = [one for one in due if isinstance(one, Report)]
        reported = {report.job_id for report in reports}
        copied = [one for one in due if isinstance(one, Copied) and one.job_id not in reported]
        loads = sorted(reported & self._request_of_load.keys())
        seconds = [(job_id, self._load_seconds[self._request_of_load.pop(job_id)]) for job_id in loads]
        timed = LedgerWorkerMetadata.of(reports, copied, load_seconds=seconds)
        if metadata is None:
            return timed
        return replace(metadata, said=timed.said, copies=timed.copies, load_seconds=timed.load_seconds)

    def _hold(self, report: Report) -> None:
        if report.job_id in self._request_of_load:
            self._reports.add(self._load_ends_at[self._request_of_load[report.job_id]], report)
        elif report.job_id in self._ends_at:
            copied_at, ends_at = self._ends_at.pop(report.job_id)
            self._reports.add(copied_at, Copied(job_id=report.job_id, ranks=report.ranks))
            self._reports.add(ends_at, report)
        else:  # a save that was never confirmed copies nothing
            self._reports.add(self._clock(), report)

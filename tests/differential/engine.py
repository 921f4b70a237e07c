"""vLLM's scheduler, a connector and a real store, in simulated time.

Transfers and lookups are real, but the clock stands still until they have ended. So a workload gives the same result on a
busy host and on an idle host.
"""

import contextlib
import functools
import itertools
import time
from collections import deque
from dataclasses import dataclass, field
from unittest import mock

import torch
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import RequestStatus

from bench.connectors import new_cluster, on_store
from bench.engine import BenchEngine
from bench.harness import IN_TREE, KVLEDGER, RAW
from harness.audit import store_client
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.protocol import Kind
from kvledger.scheduler.lookup.service import LookupService
from kvledger_conformance.engine import compat
from kvledger_conformance.engine.core import Workers
from tests.differential.workloads import COLD, FORGETFUL, LONGEST, RESET, RESET_RUNNING
from tests.support.cores import EarlyCore
from tests.support.free_queue import is_intact
from tests.support.limits import HANG_S
from tests.support.workers import Worker

STEP_S, TOKEN_S = 0.02, 1e-4
"""A step takes `STEP_S`, plus `TOKEN_S` for each token. That is about Llama 70B on four GPUs."""
EMPTY_STEP_S = 0.001
MOST_STEPS = 50_000
STORE_BYTES = 256 << 20
_texts = itertools.count(1)


@dataclass
class Served:
    """What became of one request. The hits are those of its first step."""

    place: int | None = None
    """How many requests had their first step before it."""
    admitted_s: float | None = None
    """When vLLM gave it blocks, since the workload's start. A hit then begins to load."""
    first_token_s: float | None = None
    """Since its arrival."""
    own_hit: int = 0
    store_hit: int = 0
    saved: int = 0
    """The tokens of its prompt that the store offers in the end."""


@dataclass
class Outcome:
    requests: list[Served]
    end_s: float = 0.0
    preemptions: int = 0
    call_succeeded: bool | None = None
    written_back: int = 0
    """The blocks that kvledger has begun to save from vLLM's free queue."""
    loaded_back: int = 0
    """Those of them that it has loaded later, if the store was cold."""
    steps: list[tuple[float, float]] = field(default_factory=list, repr=False)
    """When each step with tokens began and ended."""

    @classmethod
    def parse(cls, fields):
        return cls(**fields | {"requests": [Served(**one) for one in fields["requests"]]})


class Clock:
    now_s = 0.0

    def __call__(self):
        return self.now_s


@contextlib.contextmanager
def running_store():
    """Yields a client. Engines that are made inside the block use this store."""
    with (
        new_cluster(1, STORE_BYTES) as cluster,
        on_store(cluster.master_address),
        contextlib.closing(store_client(cluster.master_address)) as client,
    ):
        yield client


def _wait_for(is_done, what):
    deadline = time.monotonic() + HANG_S
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} has not ended within {HANG_S:g} s")
        time.sleep(0.0001)


class Engine(BenchEngine):
    """Each connector has its default settings, except for `Setup.writes_back`."""

    def __init__(self, side, setup, store):
        self.clock = Clock()
        self._store = store
        self._gpu_free_s = 0.0
        self._late = deque(KVConnectorOutput() for _ in range(setup.late_steps))
        self._forgets = False
        self._lookup_s = setup.lookup_s
        self._step_s, self._token_s = STEP_S, TOKEN_S
        parts = Parts(clock=self.clock)
        self.writes_back = setup.writes_back and side == KVLEDGER
        settings = {"write_policy": "write_back"} if self.writes_back else {}

        def make_scheduler():
            BenchEngine.__init__(self, side, setup.shape, memory=_memory, **settings)
            return self.scheduler

        core = EarlyCore(_with_weights(Workers(self._launch)))
        with (
            mock.patch.object(MooncakeLedgerConnector, "parts", parts),
            mock.patch("bench.engine.TimedConnector.parts", parts),
        ):
            core.start(make_scheduler)
        self.on_step = _ignore
        """Hears of each step, with the times at which the GPU begins and ends the step."""
        self.core = core
        if setup.depth == 1:
            self.core.batch_queue = None
        if side == KVLEDGER:
            self._time_lookups(self.connector.scheduler_side._lookups, setup.lookup_s)

    def _time_lookups(self, service, lookup_s):
        def ask(*arguments):
            lookup = LookupService.ask(service, *arguments)
            _wait_for(lambda: lookup.done, "a lookup")
            return lookup

        def result(lookup, wait_s):
            left_s = lookup.asked_at + lookup_s - self.clock.now_s
            self.clock.now_s += max(0.0, min(left_s, wait_s))
            return LookupService.result(service, lookup, 0.0) if left_s <= wait_s else None

        service.ask, service.result = ask, result

    def play(self, workload, *, speed=1.0):
        """Each workload has new texts, and begins with an empty cache."""
        documents = {}
        prompts = []
        for ask in workload.asks:
            document = documents.setdefault(ask.document, next(_texts))
            prompts.append([document] * ask.shared + [next(_texts)] * ask.own)
        self._step_s, self._token_s = STEP_S / speed, TOKEN_S / speed
        with self.as_rank():
            if self.side != RAW:
                self._store.remove_all(True)
                for document, tokens in workload.stored().items():
                    self._save([documents[document]] * tokens + [0])
            self.forget()
            self._forgets = workload.store == FORGETFUL and self.side != RAW
            outcome = _Play(self, workload, prompts).run()
            self.on_step = _ignore
            self._drain()
            self._check_pool()
            self._forgets = False
            for served, prompt in zip(outcome.requests, prompts, strict=True):
                served.saved = 0 if self.side == RAW else self._offered(prompt)
        return outcome

    def _save(self, prompt):
        request = self.request(prompt, 1)
        if self.writes_back:  # a prefill for another engine is written through
            request.kv_transfer_params = {"do_remote_decode": True}
        self.scheduler.add_request(request)
        self._drain()

    def _check_pool(self):
        pool = self.scheduler.kv_cache_manager.block_pool
        assert is_intact(pool), f"{self.side} has broken vLLM's free queue"
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1, f"{self.side} is idle and holds blocks"

    def _offered(self, prompt):
        request = self.add([*prompt, 0][:LONGEST])
        tokens, _ = self.connector.get_num_new_matched_tokens(request, 0)
        if tokens is None:
            self.clock.now_s += self._lookup_s
            tokens, _ = self.connector.get_num_new_matched_tokens(request, 0)
        self.abort(request)
        self._drain()
        return tokens

    def abort(self, request):
        self.scheduler.finish_requests([request.request_id], RequestStatus.FINISHED_ABORTED)

    @property
    def is_busy(self):
        return bool(self.core.batch_queue) or self.scheduler.has_requests()

    def _drain(self):
        for _ in range(MOST_STEPS):
            if not self.is_busy:
                return
            self.turn()
        raise TimeoutError(f"{self.side} is still busy after {MOST_STEPS} steps")

    def turn(self):
        """One turn of vLLM's engine loop."""
        self.core.step() if self.core.batch_queue is None else self.core.step_with_batch_queue()

    def _launch(self, output):
        """The GPU is a timetable. Returns the function with which vLLM waits for the step's output."""
        tokens = output.total_num_scheduled_tokens
        began_s = max(self.clock.now_s, self._gpu_free_s)
        ends_s = self._gpu_free_s = began_s + (self._step_s + tokens * self._token_s if tokens else EMPTY_STEP_S)
        self.on_step(output, began_s, ends_s)
        sampled = self.sample(output)
        results = self._run_hooks(output)

        @functools.cache
        def wait():
            self.clock.now_s = max(self.clock.now_s, ends_s)
            self._late.append(results())
            return compat.runner_output(sampled, self._late.popleft())

        return wait

    def _run_hooks(self, output):
        if self.side == RAW:
            return KVConnectorOutput
        results = self._hooks.step(output, output.kv_connector_metadata, lambda: None, self._await_transfers)
        self._await_transfers()
        if self._forgets:
            self._store.remove_all(True)
        return results

    def _await_transfers(self):
        if self.side == IN_TREE:
            worker = self._rank.connector_worker
            queues = [thread.request_queue for thread in (worker.kv_send_thread, *worker.kv_recv_threads)]
            _wait_for(lambda: not any(queue.unfinished_tasks for queue in queues), "a transfer")
        elif not self._rank.rank_side.wait_idle(HANG_S):
            raise TimeoutError(f"a transfer has not ended within {HANG_S:g} s")


def _ignore(*_arguments):
    pass


def _with_weights(executor):
    """kvledger reads a rank's weights at the start, and after each reset."""
    worker = Worker()

    def ask(question, _timeout=None, arguments=(), *_):
        """The ranks add nothing to the keys. This goes by names, because `--against` runs it with earlier releases."""
        at_start = {"call_rank": [], "facts_of_worker": [None]}
        return at_start[question.__name__] if question.__name__ in at_start else [question(worker, *arguments)]

    executor.collective_rpc = ask
    return executor


def _memory(shape):
    cells = torch.ones(len(shape.layers), shape.num_blocks, 1, shape.slots, shape.cell_floats, dtype=torch.int64)
    return [compat.layer_view(cells[at], state=shape.is_state(layer)) for layer, at in shape.places_of(0).items()]


class _Play:
    """The clients of one workload. All that the rules judge comes from vLLM's schedules and requests."""

    def __init__(self, engine, workload, prompts):
        self._engine = engine
        self._call = workload.call
        self._is_cold = workload.store == COLD
        self._began_s = engine.clock.now_s
        self._outcome = Outcome([Served() for _ in prompts])
        self._coming = deque(zip(workload.asks, prompts, self._outcome.requests, strict=True))
        self._open = {}
        self._places = itertools.count()
        self._written_back = set()
        engine.on_step = self._scheduled

    @property
    def _now_s(self):
        return self._engine.clock.now_s - self._began_s

    def run(self):
        for _ in range(MOST_STEPS):
            if self._coming and not self._engine.is_busy:
                self._engine.clock.now_s = max(self._engine.clock.now_s, self._began_s + self._coming[0][0].at_s + 1e-9)
            self._send()
            self._engine.turn()
            self._receive()
            self._make_call()
            if not (self._coming or self._open):
                return self._outcome
        raise TimeoutError(f"{self._engine.side} has open requests after {MOST_STEPS} steps")

    def _send(self):
        while self._coming and self._coming[0][0].at_s <= self._now_s:
            ask, prompt, served = self._coming.popleft()
            request = self._engine.request(prompt, ask.answer)
            request.priority = ask.priority
            request.arrival_time = float(request.request_id)  # only the order counts
            self._engine.scheduler.add_request(request)
            self._open[request.request_id] = request, ask, served

    def _scheduled(self, output, began_s, ends_s):
        if output.total_num_scheduled_tokens:
            self._outcome.steps.append((began_s - self._began_s, ends_s - self._began_s))
        if self._outcome.call_succeeded is None:
            self._outcome.preemptions += len(output.preempted_req_ids or ())
        for request, _, served in self._open.values():
            if served.admitted_s is None and request.status != RequestStatus.WAITING:
                served.admitted_s = self._now_s
        for new in output.scheduled_new_reqs:
            request, _, served = self._open[new.req_id]
            if served.place is None:
                served.place = next(self._places)
                served.own_hit = request.prefill_stats.num_local_cached_tokens
                served.store_hit = new.num_computed_tokens - served.own_hit
        if self._engine.writes_back:
            self._count_write_backs(output.kv_connector_metadata.plan.jobs)

    def _count_write_backs(self, jobs):
        for job in jobs:
            if job.is_write_back:
                self._written_back.update(job.hashes)
                self._outcome.written_back += len(job.hashes)
            elif job.kind is Kind.LOAD and self._is_cold:
                self._outcome.loaded_back += len(self._written_back.intersection(job.hashes))

    def _receive(self):
        for request, ask, served in list(self._open.values()):
            if request.num_output_tokens and served.first_token_s is None:
                served.first_token_s = self._now_s - ask.at_s
            if ask.patience_s is not None and self._now_s >= ask.at_s + ask.patience_s:
                self._engine.abort(request)
            if request.is_finished():
                del self._open[request.request_id]
                if ask.patience_s is None and self._outcome.call_succeeded is None:
                    self._outcome.end_s = self._now_s

    def _make_call(self):
        if self._coming or self._outcome.call_succeeded is not None:
            return
        all_have_begun = all(served.first_token_s is not None for _, _, served in self._open.values())
        if (self._call == RESET and not self._open) or (self._call == RESET_RUNNING and all_have_begun):
            self._outcome.end_s = self._now_s
            try:
                succeeded = self._engine.core.reset_prefix_cache(reset_running_requests=bool(self._open))
            except RuntimeError:
                succeeded = False
            self._outcome.call_succeeded = succeeded

"""Plays a workload on one simulated engine, and notes what becomes of each request."""

import contextlib
import itertools
from collections import deque
from dataclasses import dataclass, field
from unittest import mock

import msgspec
import torch
from vllm import SamplingParams
from vllm.v1.request import Request, RequestStatus

from bench.connectors import new_cluster, on_store
from bench.gpu import Timetable
from bench.harness import KVLEDGER, RAW
from bench.simulated.clock import Clock
from bench.simulated.engine import SimulatedEngine
from harness.audit import store_client
from kvledger.protocol import Kind
from kvledger.scheduler.lookup import look_ahead
from kvledger_conformance.engine import compat
from tests.simulated.differential.workloads import COLD, FORGETFUL, KEY_S, LONGEST, RESET, RESET_RUNNING
from tests.support.cores import EarlyCore
from tests.support.free_queue import is_intact
from tests.support.workers import Worker

MOST_STEPS = 50_000
LONGEST_LOOKUP_S = 1.0
LONG_QUEUE_STRIDE = 16
"""To save time, a long queue's documents are stored in such groups, and the saved tokens of one request in each are counted."""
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
    ended_s: float | None = None
    released_s: float | None = None
    """When the last whole block of its prompt became free. A save may pin that block beyond `ended_s`."""
    pinned_at_eviction: int = 0
    """If vLLM has evicted a block of its prompt before `released_s`: the tokens of all blocks that were pinned then."""
    own_hit: int = 0
    store_hit: int = 0
    saved: int = 0
    """The tokens of its prompt that the store offers in the end."""


@dataclass
class Outcome:
    requests: list[Served]
    end_s: float = 0.0
    idle_s: float = 0.0
    """How long the GPU has computed nothing, although a request was open. Like `end_s`, this ends at the call."""
    idle_until_release_s: float = 0.0
    """The part of `idle_s` in which a request had ended, but a save still pinned its blocks."""
    preemptions: int = 0
    preempted_beside_pins: bool = False
    """Whether kvledger had pinned any block when vLLM preempted a request."""
    call_succeeded: bool | None = None
    loading_at_call: bool = False
    """Whether a request was waiting for its load when the call came."""
    written_back: int = 0
    """The blocks that kvledger has begun to save from vLLM's free queue."""
    loaded_back: int = 0
    """Those of them that it has loaded later, if the store was cold."""
    written_through: int = 0
    """With write-back: the blocks that kvledger has begun to save while their requests ran."""
    steps: list[tuple[float, float]] = field(default_factory=list, repr=False)
    """When each step with tokens began and ended."""

    @classmethod
    def parse(cls, fields):
        """An earlier commit's outcome may have fields that no rule reads any more."""
        return msgspec.convert(fields, cls)


@contextlib.contextmanager
def running_store():
    """Yields a client. Engines that are made inside the block use this store."""
    with (
        new_cluster(1, STORE_BYTES) as cluster,
        on_store(cluster.master_address),
        contextlib.closing(store_client(cluster.master_address)) as client,
    ):
        yield client


class Engine(SimulatedEngine):
    """Each connector has its default settings, except for `Setup.writes_back`."""

    def __init__(self, side, setup, store):
        self._store = store
        self._forgets = False
        self._customers = 0
        self._times = setup.times
        self._keys_per_block = setup.keys_per_block
        self.writes_back = setup.writes_back and side == KVLEDGER
        settings = {"write_policy": "write_back"} if self.writes_back else {}
        super().__init__(side, setup.shape, setup.times, Clock(), _memory, **settings)

    def _time_lookups(self, service, lookup_s):
        """With `keys_per_block`, the store answers one lookup after the other. Rechecks use only its idle time."""
        super()._time_lookups(service, 0.0 if self._keys_per_block else lookup_s)
        if not self._keys_per_block:
            return
        real_ask, real_result, answers = service.ask, service.result, Timetable(self.clock)

        def ask(*arguments):
            lookup = real_ask(*arguments)
            keys = len(lookup.hashes) * self._keys_per_block
            lookup.done_at = lookup_s + (self.clock() if lookup.keeps else answers.launch(keys * KEY_S))
            return lookup

        def result(lookup, wait_s):
            left_s = lookup.done_at - self.clock()
            self.clock.advance(min(left_s, wait_s))
            return real_result(lookup, 0.0) if left_s <= wait_s else None

        service.ask, service.result = ask, result

    def _make_core(self, make_scheduler, workers):
        """As at a real start, kvledger finds the core, and so hears of resets and reads the weights."""
        core = EarlyCore(_with_weights(workers))
        core.start(make_scheduler)
        return core

    def _run_ranks(self, step):
        results = super()._run_ranks(step)
        if self._forgets:
            self._store.remove_all(True)
        return results

    def request(self, prompt, max_tokens=1):
        """A prompt's first token tells its document, and so its customer."""
        params = SamplingParams(temperature=0, max_tokens=max_tokens, ignore_eos=True)
        salt = f"customer {prompt[0] % self._customers}" if self._customers else None
        return Request(next(self._ids), list(prompt), params, None, cache_salt=salt, block_hasher=self._hasher)

    def play(self, workload, *, speed=1.0):
        """Each workload has new texts, and begins with an empty cache."""
        self._customers = workload.customers
        documents = {}
        prompts = []
        for ask in workload.asks:
            document = documents.setdefault(ask.document, next(_texts))
            prompts.append([document] * ask.shared + [next(_texts)] * ask.own)
        self.step_s, self.token_s = self._times.step_s / speed, self._times.token_s / speed
        stride = LONG_QUEUE_STRIDE if self._keys_per_block else 1
        most_keys = look_ahead.MOST_KEYS // max(1, self._keys_per_block)
        with self.as_rank(), mock.patch.object(look_ahead, "MOST_KEYS", most_keys):
            if self.side != RAW:
                self._store.remove_all(True)
                stored = [[documents[document]] * tokens + [0] for document, tokens in workload.stored().items()]
                for group in itertools.batched(stored, stride):
                    self._save(group)
            self.forget()
            self._forgets = workload.store == FORGETFUL and self.side != RAW
            outcome = _Play(self, workload, prompts).run()
            self.on_step = _ignore
            self.run()
            self._check_pool()
            self._forgets = False
            for served, prompt in zip(outcome.requests[::stride], prompts[::stride], strict=True):
                served.saved = 0 if self.side == RAW else self._offered(prompt)
        return outcome

    def _save(self, prompts):
        for prompt in prompts:
            request = self.request(prompt, 1)
            if self.writes_back:  # a prefill for another engine is written through
                request.kv_transfer_params = {"do_remote_decode": True}
            self.scheduler.add_request(request)
        self.run()

    def _check_pool(self):
        pool = self.scheduler.kv_cache_manager.block_pool
        assert is_intact(pool), f"{self.side} has broken vLLM's free queue"
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1, f"{self.side} is idle and holds blocks"

    def _offered(self, prompt):
        request = self.add([*prompt, 0][:LONGEST])
        tokens, _ = self.connector.get_num_new_matched_tokens(request, 0)
        if tokens is None:
            self.clock.advance(self._times.lookup_s + LONGEST_LOOKUP_S * bool(self._keys_per_block))
            tokens, _ = self.connector.get_num_new_matched_tokens(request, 0)
        self.abort(request)
        self.run()
        return tokens

    def abort(self, request):
        self.scheduler.finish_requests([request.request_id], RequestStatus.FINISHED_ABORTED)


def _ignore(*_arguments):
    pass


def _hashes(blocks):
    return [block.block_hash for block in blocks]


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
        self._began_s = engine.clock()
        self._outcome = Outcome([Served() for _ in prompts])
        self._coming = deque(zip(workload.asks, prompts, self._outcome.requests, strict=True))
        self._open = {}
        self._blocks = {}
        """By request: vLLM's own list of its blocks of full attention."""
        self._unreleased = []
        self._pinned_blocks = 0
        self._places = itertools.count()
        self._written_back = set()
        engine.on_step = self._scheduled

    @property
    def _now_s(self):
        return self._engine.clock() - self._began_s

    def run(self):
        for _ in range(MOST_STEPS):
            if self._coming and not self._engine.is_busy:
                self._engine.clock.advance_to(self._began_s + self._coming[0][0].at_s + 1e-9)
            self._send()
            self._engine.step()
            self._receive()
            self._note_pins()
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

    def _scheduled(self, step):
        output = step.output
        if output.total_num_scheduled_tokens:
            self._note_time(step.begins_at - self._began_s, step.ends_at - self._began_s)
        if self._outcome.call_succeeded is None:
            self._outcome.preemptions += len(output.preempted_req_ids or ())
            self._outcome.preempted_beside_pins |= bool(output.preempted_req_ids and self._pinned_blocks)
        for request, _, served in self._open.values():
            if served.admitted_s is None and request.status != RequestStatus.WAITING:
                served.admitted_s = self._now_s
        for new in output.scheduled_new_reqs:
            request, _, served = self._open[new.req_id]
            self._blocks[new.req_id] = self._engine.scheduler.kv_cache_manager.get_blocks(new.req_id).blocks[0]
            if served.place is None:
                served.place = next(self._places)
                served.own_hit = request.prefill_stats.num_local_cached_tokens
                served.store_hit = new.num_computed_tokens - served.own_hit
        if self._engine.writes_back:
            self._count_write_backs(output.kv_connector_metadata.plan.jobs)

    def _note_time(self, begins_s, ends_s):
        steps = self._outcome.steps
        has_work_since_s = min(ask.at_s for _, ask, _ in self._open.values())
        if self._outcome.call_succeeded is None:  # a reset may wait for saves
            idle_since_s = max(has_work_since_s, steps[-1][1] if steps else 0.0)
            released_s = max(served.released_s or 0.0 for served in self._outcome.requests)
            self._outcome.idle_s += begins_s - idle_since_s
            self._outcome.idle_until_release_s += max(0.0, min(released_s, begins_s) - idle_since_s)
        steps.append((begins_s, ends_s))

    def _count_write_backs(self, jobs):
        for job in jobs:
            if job.is_write_back:
                self._written_back.update(job.hashes)
                self._outcome.written_back += len(job.hashes)
            elif job.kind is Kind.STORE:
                self._outcome.written_through += len(job.hashes)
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
                self._note_end(request, served)
                if ask.patience_s is None and self._outcome.call_succeeded is None:
                    self._outcome.end_s = self._now_s

    def _note_end(self, request, served):
        served.ended_s = served.released_s = self._now_s
        whole_blocks = request.num_prompt_tokens // self._engine.shape.block_size
        if blocks := self._blocks.pop(request.request_id, [])[:whole_blocks]:
            self._unreleased.append((served, blocks, _hashes(blocks)))

    def _note_pins(self):
        """After a turn. vLLM has made that turn's schedule with the pins that the turn before had left."""
        pinned_tokens = self._pinned_blocks * self._engine.shape.block_size
        still_pinned = []
        for served, blocks, hashes in self._unreleased:
            served.released_s = self._now_s
            if _hashes(blocks) != hashes:
                served.pinned_at_eviction = max(served.pinned_at_eviction, pinned_tokens)
            if blocks[-1].ref_cnt and blocks[-1].block_hash == hashes[-1]:
                still_pinned.append((served, blocks, hashes))
        self._unreleased = still_pinned
        if self._engine.side == KVLEDGER:
            self._pinned_blocks = self._engine.connector.snapshot()["blocks_pinned"]

    def _make_call(self):
        if self._coming or self._outcome.call_succeeded is not None:
            return
        all_have_begun = all(served.first_token_s is not None for _, _, served in self._open.values())
        if (self._call == RESET and not self._open) or (self._call == RESET_RUNNING and all_have_begun):
            self._outcome.end_s = self._now_s
            statuses = [request.status for request, _, _ in self._open.values()]
            self._outcome.loading_at_call = RequestStatus.WAITING_FOR_REMOTE_KVS in statuses
            try:
                succeeded = self._engine.core.reset_prefix_cache(reset_running_requests=bool(self._open))
            except RuntimeError:
                succeeded = False
            self._outcome.call_succeeded = succeeded

"""An engine in one process: vLLM's scheduler, and a connector and a marked cache for each rank."""

import copy
import itertools
import pickle
import time
import uuid
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import DraftTokenIds, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.utils import copy_kv_cache_blocks_inplace

from kvledger import sides
from kvledger.connector import MooncakeLedgerConnector
from kvledger.protocol import Kind
from kvledger_conformance.engine import compat, hooks
from tests.simulated.published.marks import MarkedCache
from tests.simulated.published.model import Model, as_rank
from tests.simulated.published.order import DeviceOrder, plans_of
from tests.simulated.published.recovery import LostPeerError, recover
from tests.simulated.published.runner import Answer, Runner, Script
from tests.simulated.published.shares import shares_by_layer

REQUEST_LIMIT_S = 120
IDLE_PAUSE_S = 0.002
SAMPLED_TOKEN = 5
SPARE_TOKENS = 64
"""Drafts and steps in flight compute beyond the end of an answer."""


@dataclass(frozen=True)
class Rank:
    cache: MarkedCache
    connector: Any = None
    hooks: "hooks.Hooks | None" = None
    config: Any = None


@dataclass(frozen=True)
class Step:
    """A step that the ranks have run, and whose result the scheduler has not seen yet."""

    output: SchedulerOutput
    sampled: dict[str, list[int]]
    transfers: list[hooks.Results]
    has_failed: bool
    with_nan: dict[str, int]


def child_of(connector: Any, kind: type = MooncakeLedgerConnector) -> Any:
    """The connector of this kind, whether it is alone or under MultiConnector."""
    return next(child for child in getattr(connector, "_connectors", [connector]) if isinstance(child, kind))


def start_ranks(model: Model, instance_id: str) -> list[Rank]:
    """Without a connector the ranks exchange nothing, so one rank of each stage stands for all."""
    ranks = []
    for stage in model.stages:
        shares = shares_by_layer(stage)
        for tensor_rank in range(model.ranks):
            cache = MarkedCache(stage, {layer: of_ranks[tensor_rank] for layer, of_ranks in shares.items()})
            if model.config.kv_transfer_config is None:
                ranks.append(Rank(cache))
                break
            config = copy.copy(stage.config)
            config.instance_id = instance_id
            config.parallel_config = copy.copy(config.parallel_config)
            config.parallel_config.rank = len(ranks)
            with as_rank(config, len(ranks)):
                connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, stage.rank_cache)
                ranks.append(Rank(cache, connector, hooks.attach(connector, config, cache.layers), config))
    return ranks


class StartingCore:
    """The part of vLLM's engine core through which a starting scheduler calls its ranks."""

    get_weight_version = None  # kvledger knows the engine core by this name

    def __init__(self, ranks: list[Rank]) -> None:
        self.model_executor = self
        self._ranks = ranks

    def collective_rpc(self, function: Callable[..., Any], _timeout: float, arguments: tuple[Any, ...]) -> list[Any]:
        answers = []
        for number, rank in enumerate(self._ranks):
            with as_rank(rank.config, number):
                answers.append(function(SimpleNamespace(vllm_config=rank.config), *arguments))
        return pickle.loads(pickle.dumps(answers))

    def build_scheduler(self, **arguments: Any) -> Any:
        """The ranks have no weights to follow. A test that needs some gives the scheduler side a core of its own."""
        make = sides.make_scheduler_side

        def make_without_core(*given: Any, engine: sides.Engine, **more: Any) -> Any:
            engine.__init__(engine.facts)
            return make(*given, engine=engine, **more)

        with mock.patch.object(sides, "make_scheduler_side", make_without_core):
            return arguments["vllm_config"].scheduler_config.get_scheduler_cls()(**arguments)


class Engine:
    """It ends with its process, because each client of Mooncake takes a second to close."""

    def __init__(self, model: Model) -> None:
        """Starts the ranks and then the scheduler, as vLLM does. Raises ConfigError if kvledger refuses the model."""
        self.model = model
        config = model.scheduler_config()
        config.instance_id = uuid.uuid4().hex  # a test may start several engines with one model
        self.ranks = start_ranks(model, config.instance_id)
        self.block_size = model.common_block_tokens
        self.scheduler = StartingCore(self.ranks).build_scheduler(
            vllm_config=config,
            kv_cache_config=model.scheduler_cache,
            structured_output_manager=StructuredOutputManager(config),
            block_size=self.block_size,
            hash_block_size=model.hash_tokens,
            collect_stats=True,
            include_finished_set=True,
        )
        if self.scheduler.connector is not None:
            self._shake_hands()
            self._aggregator = KVOutputAggregator.from_connector(self.scheduler.connector, len(self.ranks))
        hash_function = get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo)
        kv_cache_utils.init_none_hash(hash_function)
        lookahead = config.num_hash_lookahead_tokens
        self.hasher = kv_cache_utils.get_request_block_hasher(model.hash_tokens, hash_function, lookahead)
        self.runner = Runner(model, self.scheduler.prefix_replay_tokens)
        self.order = DeviceOrder(self.scheduler)
        self.in_flight: deque[Step] = deque()
        self.has_lost_peer = False
        """Each forward writes wrong KV, until vLLM learns of that from a step's output and recovers."""
        self.failure_policy = "fail"
        self.recoveries = 0
        self.aborted: list[Request] = []
        """The requests that the engine itself has aborted."""
        self._forwards = 0
        self._request_ids = map(str, itertools.count())

    def _shake_hands(self) -> None:
        handshakes = {}
        for number, rank in enumerate(self.ranks):
            if (handshake := rank.connector.get_handshake_metadata()) is not None:
                handshakes[divmod(number, self.model.ranks)] = handshake
        if handshakes:
            self.scheduler.connector.set_xfer_handshake_metadata_pp_aware(handshakes)

    def block_tokens(self, group: int) -> int:
        """The tokens in a block of this group, on all ranks together."""
        return self.model.block_tokens[group]

    def ask(self, prompt: list[int], before_load: Callable[[], None] = lambda: None) -> Answer:
        return self.ask_at_once([prompt], before_load)[0]

    def ask_at_once(self, prompts: list[list[int]], before_load: Callable[[], None] = lambda: None) -> list[Answer]:
        """Runs each request for one token, until the saves have ended too."""
        answers = dict(self.add(prompt, SamplingParams(max_tokens=1)) for prompt in prompts)
        self.run(before_load)
        for request, answer in answers.items():
            answer.tokens = request.num_output_tokens
        return list(answers.values())

    def add(
        self,
        prompt: list[int],
        sampling: SamplingParams,
        reply: Sequence[int] = (),
        accepts: Sequence[int] = (1, 0),
    ) -> tuple[Request, Answer]:
        """The model will answer with `reply`, and then with `SAMPLED_TOKEN`. `Script` explains `accepts`."""
        request = Request(next(self._request_ids), prompt, sampling, None, block_hasher=self.hasher)
        rest = [SAMPLED_TOKEN] * (sampling.max_tokens - len(reply) + SPARE_TOKENS)
        script = Script([*prompt, *reply, *rest], accepts)
        self.submit(request, script)
        return request, script.answer

    def submit(self, request: Request, script: Script) -> None:
        self.runner.scripts[request.request_id] = script
        self.scheduler.add_request(request)

    @property
    def is_busy(self) -> bool:
        return bool(self.in_flight) or self.scheduler.has_requests()

    def run(self, before_load: Callable[[], None] = lambda: None) -> None:
        """Makes steps until the engine is idle."""
        deadline = time.monotonic() + REQUEST_LIMIT_S
        while self.is_busy:
            if time.monotonic() > deadline:
                statuses = [request.status.name for request in self.scheduler.requests.values()]
                raise TimeoutError(f"the engine is busy after {REQUEST_LIMIT_S} s, and the requests are {statuses}")
            self.step(before_load)

    def step(self, before_load: Callable[[], None] = lambda: None) -> SchedulerOutput | None:
        """Like vLLM's engine core, it schedules a step if there is room for it, and otherwise takes the oldest result.

        `before_load` is called when a request's first lookup has hit, and no rank has begun that load yet.
        """
        should_schedule = getattr(self.scheduler, "should_schedule", self.scheduler.has_requests)  # new in vLLM 0.36
        if len(self.in_flight) < self.model.config.max_concurrent_batches and should_schedule():
            throttles = self._forwards % self.model.config.scheduler_config.prefill_schedule_interval > 0
            output = self.scheduler.schedule(throttles)
            self._forwards += bool(output.num_scheduled_tokens)
            for request_id, request in self.scheduler.requests.items():
                answer = self.runner.scripts[request_id].answer
                if request.status is RequestStatus.WAITING_FOR_REMOTE_KVS and not answer.loaded:
                    answer.loaded = True
                    before_load()
                if getattr(request, "has_failed_kv_load", False):  # the load's blocks may have other content by now
                    self.runner.forget_load(request_id)
            self.in_flight.append(self._execute(output))
            return output
        if self.in_flight:
            self._finish(self.in_flight.popleft())
        return None

    def wait_for_files(self) -> None:
        """Until the ranks have ended all copies between memory and folder."""
        keepers = [keeper for rank in self.ranks for keeper in child_of(rank.connector).rank_side.keepers]
        if not all(keeper.wait_idle(REQUEST_LIMIT_S) for keeper in keepers):
            raise TimeoutError(f"a rank still works on the folder after {REQUEST_LIMIT_S} s")

    def forget(self) -> None:
        """Empties vLLM's own cache."""
        if not self.scheduler.reset_prefix_cache():
            raise RuntimeError("vLLM cannot empty its cache, because blocks are still held after all requests ended")
        self.runner.scripts.clear()
        for rank in self.ranks:
            rank.cache.erase()

    def _execute(self, output: SchedulerOutput) -> Step:
        forward = self.runner.prepare(output)
        for load in (job for plan in plans_of(output) for job in plan.jobs if job.kind is Kind.LOAD):
            self.runner.begin_load(load.reply_to, load.block_ids)
        self.order.launch(output, forward)
        has_failed = self.has_lost_peer and bool(forward.sampled)
        if has_failed:
            forward.fail()
        if not forward.sampled and not self.scheduler.running and self.scheduler.connector is not None:
            time.sleep(IDLE_PAUSE_S)  # the transfer threads need the interpreter
        transfers = []
        for number, rank in enumerate(self.ranks):
            if output.new_block_ids_to_zero:
                rank.cache.spoil(output.new_block_ids_to_zero)
            copies = output.kv_cache_block_copies
            copy_kv_cache_blocks_inplace(rank.cache.layers.values(), self.model.rank_cache.num_blocks, copies)
            compute = partial(forward.run, number, rank.cache)
            if rank.hooks is None:
                compute()
            else:
                metadata = compat.metadata_for(output, len(self.ranks))
                transfers.append(rank.hooks.step(output, metadata, compute, lambda: None))
        return Step(output, forward.sampled, transfers, has_failed, self.runner.nan_in_output(forward))

    def _finish(self, step: Step) -> None:
        if step.output.has_structured_output_requests:
            self.scheduler.update_draft_token_ids_in_output(self._drafts(step), step.output)
        self.scheduler.get_grammar_bitmask(step.output)
        try:
            result = self._result(step)
        except LostPeerError:
            self._recover()
            return
        self.order.output_arrived()
        preempted = {
            request.request_id for request in self.scheduler.requests.values() if request.num_stale_output_tokens
        }
        result.num_nans_in_logits = step.with_nan or None
        self.scheduler.update_from_output(step.output, result)
        if self.scheduler.num_spec_tokens and not self.model.config.scheduler_config.async_scheduling:
            self.scheduler.update_draft_token_ids(self._drafts(step, preempted))

    def _result(self, step: Step) -> ModelRunnerOutput:
        transfers = [take() for take in step.transfers]
        if step.has_failed:  # vLLM's executor keeps the connectors' reports for the next output
            self._aggregator.ft_defer_kv_connector_outputs(transfers)
            raise LostPeerError
        results = [compat.runner_output(step.sampled, transfer) for transfer in transfers]
        return self._aggregator.aggregate(results) if results else compat.runner_output(step.sampled, None)

    def _recover(self) -> None:
        self.order.synchronize()
        later_results = [partial(self._result, step) for step in self.in_flight]
        self.aborted += recover(self.scheduler, self.failure_policy, later_results)
        self.in_flight.clear()
        self.has_lost_peer = False
        self.recoveries += 1

    def _drafts(self, step: Step, preempted: Collection[str] = ()) -> DraftTokenIds:
        """The scheduler only counts draft tokens. The script decides which of them are right.

        In a pipeline, vLLM would schedule old drafts right behind a prefill, and the answer would repeat tokens even
        without a connector. So a session between two inputs gets none, nor does a request that was `preempted` while
        the step was in flight.
        """
        waiting = set(preempted) | {
            request.request_id
            for request in self.scheduler.requests.values()
            if not request.num_output_tokens or request.status is RequestStatus.WAITING_FOR_STREAMING_REQ
        }
        decoding = [request_id for request_id, tokens in step.sampled.items() if tokens and request_id not in waiting]
        return DraftTokenIds(decoding, [[SAMPLED_TOKEN] * self.scheduler.num_spec_tokens for _ in decoding])

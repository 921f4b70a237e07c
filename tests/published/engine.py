"""An engine in one process: vLLM's scheduler, and a connector and a marked cache for each rank."""

import copy
import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.utils import copy_kv_cache_blocks_inplace

from kvledger_conformance.engine import compat, hooks
from tests.published.marks import Block, MarkedCache, digest
from tests.published.model import Model, as_rank
from tests.published.shares import shares_by_layer

REQUEST_LIMIT_S = 120
IDLE_PAUSE_S = 0.005
SAMPLED_TOKEN = 5


@dataclass
class Answer:
    """What happened to a request."""

    hit_tokens: int | None = None
    """The tokens that the request found in a cache."""
    hit_blocks: list[tuple[int, int]] = field(default_factory=list)
    """Group and position of each block that the request had when it began to compute."""
    wrong: list[str] = field(default_factory=list)
    """Where these blocks did not have a rank's own mark."""
    loaded: bool = False
    """Whether the request waited for a load from the store."""
    tokens: int = 0
    """The number of tokens that it generated."""


@dataclass(frozen=True)
class Rank:
    cache: MarkedCache
    connector: Any
    hooks: hooks.Hooks


def _start_ranks(model: Model) -> list[Rank]:
    shares = shares_by_layer(model)
    ranks = []
    for number in range(model.ranks):
        config = copy.copy(model.config)
        config.parallel_config = copy.copy(config.parallel_config)
        config.parallel_config.rank = number
        cache = MarkedCache(model, {layer: of_ranks[number] for layer, of_ranks in shares.items()})
        with as_rank(config, number):
            connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, model.rank_cache)
            ranks.append(Rank(cache, connector, hooks.attach(connector, config, cache.layers)))
    return ranks


class Engine:
    """It ends with its process, because each client of Mooncake takes a second to close."""

    def __init__(self, model: Model) -> None:
        """Starts the ranks and then the scheduler, as vLLM does. Raises ConfigError if kvledger refuses the model."""
        ranks = _start_ranks(model)
        self._model, self._ranks = model, ranks
        config = copy.copy(model.config)
        if len(ranks) > 1:  # the scheduler then has a process of its own, without the model's layers
            config.compilation_config = copy.copy(config.compilation_config)
            config.compilation_config.static_forward_context = {}
        self.block_size, hash_size = kv_cache_utils.resolve_kv_cache_block_sizes(model.scheduler_cache, config)
        self.scheduler = config.scheduler_config.get_scheduler_cls()(
            vllm_config=config,
            kv_cache_config=model.scheduler_cache,
            structured_output_manager=StructuredOutputManager(config),
            block_size=self.block_size,
            hash_block_size=hash_size,
            collect_stats=True,
        )
        handshakes = {(0, number): rank.connector.get_handshake_metadata() for number, rank in enumerate(ranks)}
        self.scheduler.connector.set_xfer_handshake_metadata_pp_aware(handshakes)
        self._aggregator = KVOutputAggregator.from_connector(self.scheduler.connector, len(ranks))
        kv_cache_utils.init_none_hash(sha256)
        self._hasher = kv_cache_utils.get_request_block_hasher(hash_size, sha256, config.num_hash_lookahead_tokens)
        self._request_ids = map(str, itertools.count())

    def block_tokens(self, group: int) -> int:
        """The tokens in a block of this group, on all ranks together."""
        return self.scheduler.kv_cache_manager.coordinator.single_type_managers[group].block_size

    def ask(self, prompt: list[int], before_load: Callable[[], None] = lambda: None) -> Answer:
        return self.ask_at_once([prompt], before_load)[0]

    def ask_at_once(self, prompts: list[list[int]], before_load: Callable[[], None] = lambda: None) -> list[Answer]:
        """Runs each request for one token, until the saves have ended too.

        `before_load` is called when a lookup has hit, and no rank has begun that load yet.
        """
        answers = {}
        for prompt in prompts:
            name = next(self._request_ids)
            request = Request(name, prompt, SamplingParams(max_tokens=1), None, block_hasher=self._hasher)
            answers[request] = Answer()
            self.scheduler.add_request(request)
        deadline = time.monotonic() + REQUEST_LIMIT_S
        while self.scheduler.has_requests():
            if time.monotonic() > deadline:
                statuses = [request.status.name for request in answers]
                raise TimeoutError(f"the engine is busy after {REQUEST_LIMIT_S} s, and the requests are {statuses}")
            output = self.scheduler.schedule()
            for request, answer in answers.items():
                if request.status is RequestStatus.WAITING_FOR_REMOTE_KVS and not answer.loaded:
                    answer.loaded = True
                    before_load()
            self._step(output, answers)
        for request, answer in answers.items():
            answer.tokens = request.num_output_tokens
        return list(answers.values())

    def wait_for_files(self) -> None:
        """Until the ranks have ended all copies between memory and folder."""
        if not all(rank.connector.rank_side.keeper.wait_idle(REQUEST_LIMIT_S) for rank in self._ranks):
            raise TimeoutError(f"a rank still works on the folder after {REQUEST_LIMIT_S} s")

    def forget(self) -> None:
        """Empties vLLM's own cache."""
        if not self.scheduler.reset_prefix_cache():
            raise RuntimeError("vLLM cannot empty its cache, because blocks are still held after all requests ended")
        for rank in self._ranks:
            rank.cache.erase()

    def _step(self, output: SchedulerOutput, answers: dict[Request, Answer]) -> None:
        hit: list[tuple[Answer, Block]] = []
        computed: list[Block] = []
        sampled = {}
        for request, answer in answers.items():
            if not (count := output.num_scheduled_tokens.get(request.request_id)):
                continue
            stop = request.num_computed_tokens  # the scheduler has already counted this step
            start = stop - count
            if answer.hit_tokens is None:
                # DeepSeek V4.1 computes the end of a hit again, for windows that vLLM does not cache.
                # That replay leaves the hit's blocks as they are.
                answer.hit_tokens = start + self.scheduler.prefix_replay_tokens if start else 0
                blocks = self._blocks(request, 0, answer.hit_tokens)
                answer.hit_blocks = [(block.group, block.position) for block in blocks]
                hit += [(answer, block) for block in blocks]
            computed += self._blocks(request, max(start, answer.hit_tokens), stop)
            computed += self._checkpoints(output, request, start)
            sampled[request.request_id] = [SAMPLED_TOKEN] if compat.samples(request) else []
        if not sampled:
            time.sleep(IDLE_PAUSE_S)  # the transfer threads need the interpreter

        results = []
        for number, rank in enumerate(self._ranks):

            def forward(number: int = number, cache: MarkedCache = rank.cache) -> None:
                for answer, block in hit:
                    if layers := cache.wrong_layers(block):
                        answer.wrong.append(f"rank {number}, group {block.group}, block {block.position}, {layers[0]}")
                for block in computed:
                    cache.write(block)

            copies = output.kv_cache_block_copies
            copy_kv_cache_blocks_inplace(rank.cache.layers.values(), self._model.rank_cache.num_blocks, copies)
            metadata = compat.metadata_for(output, len(self._ranks))
            transfers = rank.hooks.step(output, metadata, forward, lambda: None)
            results.append(compat.runner_output(sampled, transfers()))
        self.scheduler.update_from_output(output, self._aggregator.aggregate(results))

    def _checkpoints(self, output: SchedulerOutput, request: Request, start: int) -> list[Block]:
        """From vLLM 0.36 on, a step writes a state from within its tokens to a block that is in no block table."""
        blocks = []
        for group, by_request in (getattr(output, "mamba_prefill_checkpoints", None) or {}).items():
            if request.request_id not in by_request:
                continue
            offset, block_id = by_request[request.request_id]
            end = start + offset
            position = (end - 1) // self.block_tokens(group)
            blocks.append(Block(group, position, block_id, digest(request.prompt_token_ids[:end])))
        return blocks

    def _blocks(self, request: Request, start: int, stop: int) -> list[Block]:
        """The blocks that the request has for the tokens from `start` to `stop`, when `stop` tokens are computed."""
        blocks = []
        tables = self.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        for group, table in enumerate(tables):
            if not self._model.rank_cache.kv_cache_groups[group].prefix_cacheable:
                continue
            size = self.block_tokens(group)
            for position in range(start // size, -(-stop // size)):
                if table[position]:  # 0 is vLLM's null block: a window has moved on, or no state is kept here
                    end = min(stop, (position + 1) * size)
                    blocks.append(Block(group, position, table[position], digest(request.prompt_token_ids[:end])))
        return blocks

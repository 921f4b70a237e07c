"""The real scheduler side on vLLM's real requests and block pool. The test takes the decisions of vLLM's scheduler.

Several conditions protect each save, and vLLM's scheduler seldom breaks only one of them. A script can do that on each release.
"""

from dataclasses import replace
from types import SimpleNamespace

from vllm import SamplingParams
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import make_block_hash_with_group_id
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request

from kvledger.keys import KeySpace
from kvledger.observe.meter import Meter
from kvledger.protocol import NO_BLOCK
from kvledger.scheduler.side import SchedulerSetup, SchedulerSide
from kvledger.scheduler.upkeep import Store
from kvledger.vllm_glue.engine import Engine
from tests.support import ledgers, plans
from tests.support.clock import FakeClock
from tests.support.storage import storage_of

BLOCK, TABLE_BLOCKS, POOL_BLOCKS = 4, 6, 80
FULL = plans.full()
WINDOW = plans.sliding(window=5)
LAST_WINDOW = replace(WINDOW, only_last_window=True)
STATE = replace(plans.sliding(window=1), recurrent=True)
SECOND_STATE = replace(STATE, index=2)
NO_STORE = Store(
    tiers=(), read_space=lambda: None, tells_of_space=False, prefetch_blocks=0, kept_bytes=0, limiting_bytes=0, size=""
)


def hash_at(end):
    """All requests have the same tokens, so a hash only needs to tell its position."""
    return bytes([end]) * 8


class Core:
    """Group 0 has full attention, and `groups` follow. `facts` are fields of the plan."""

    def __init__(
        self,
        *groups,
        decoded=True,
        may_save=True,
        decoded_only=False,
        most_pins=100,
        recorder=None,
        engine=None,
        **facts,
    ):
        engine, clock = engine or Engine(), FakeClock()
        plan = plans.make_plan(FULL, *groups, hash_block_size=facts.get("tail_unit"))
        self.plan = replace(plan, num_blocks=POOL_BLOCKS, **facts)
        self.pool = BlockPool(
            POOL_BLOCKS, enable_caching=engine.facts.has_prefix_cache, hash_block_size=self.plan.hash_block_size
        )
        self.tables = {}
        self.in_flight = []
        self.side = SchedulerSide(
            settings=SchedulerSetup(storage_of({"save_decode_cache": decoded}), engine, NO_STORE),
            plan=self.plan,
            keys=KeySpace(namespace="n", group=None),
            ledger=ledgers.make_ledger(max_pinned_blocks=most_pins),
            lookups=None,
            may_save=may_save,
            decoded_only=decoded_only,
            recorder=recorder,
            clock=clock,
            meter=Meter(clock),
        )
        self.side.blocks.bind(self.pool)
        self.side.blocks.tables = self.tables.__getitem__

    def _new_hashes(self, request):
        unit = self.plan.hash_block_size
        first = (len(request.block_hashes) + 1) * unit
        return [hash_at(end) for end in range(first, request.num_tokens + 1, unit)]

    def add(self, name="r", *, prompt=6, hit=0, salt=None, **options):
        params = SamplingParams(max_tokens=16, extra_args={"kv_transfer_params": {"kvledger": options}})
        request = Request(name, [1] * prompt, params, None, cache_salt=salt, block_hasher=self._new_hashes)
        self.admit(request, hit)
        return request

    def admit(self, request, hit):
        """The hit is vLLM's own if a step follows. Otherwise the request waits for another connector's load."""
        self.tables[request.request_id] = [self.new_blocks(TABLE_BLOCKS) for _ in self.plan.groups]
        self.side.admitted(request, 0)
        request.num_computed_tokens = hit

    def schedule(self, request=None, tokens=0, handed=(), **fields):
        """The jobs of a step, which stays in flight. `handed` has group, block and position of each state."""
        output = replace(SchedulerOutput.make_empty(), **fields)
        offloads = {request.request_id: handed} if handed else {}
        output.kv_connector_block_state = SimpleNamespace(boundary_state_offloads=offloads)
        if tokens:
            output.num_scheduled_tokens = {request.request_id: tokens}
        self.last_plan = self.side.build_step(output)
        self.in_flight.append(replace(output))  # a plugin's scheduler may pass a copy on
        if tokens:
            request.num_computed_tokens += tokens
            request.num_in_flight_tokens += tokens
        return self.last_plan.jobs

    def step(self, request=None, tokens=0, handed=(), **fields):
        """A whole step, whose saves succeed. Returns the block of each saved group and position."""
        jobs = self.schedule(request, tokens, handed, **fields)
        while self.in_flight:
            self.side.step_ended(self.in_flight.pop(0))
        if tokens:
            request.num_in_flight_tokens -= tokens
            if request.num_computed_tokens == request.num_tokens:
                request.append_output_token_ids(1)
        self.side.apply_reports(map(ledgers.done, jobs))
        saved = {}
        for job in jobs:
            for name, block in zip(job.hashes, job.block_ids, strict=True):
                saved[self.side.keys.group_of(name), name[0]] = block
        return saved

    def compute(self, request, end):
        """The rest of the prompt in one step, and then a step for each token."""
        saved = {}
        while request.num_computed_tokens < end:
            saved |= self.step(request, min(end, request.num_tokens) - request.num_computed_tokens)
        return saved

    def preempt(self, request):
        """The scheduler side hears of this only with the next step."""
        self._free_table(request)
        request.num_computed_tokens = 0
        request.num_preemptions += 1

    def finish(self, request):
        self.side.finished(request)
        self._free_table(request)

    def _free_table(self, request):
        for table in self.tables[request.request_id]:
            self.free(*table)
        self.tables[request.request_id] = [[] for _ in self.plan.groups]

    def new_blocks(self, count):
        return [block.block_id for block in self.pool.get_new_blocks(count)]

    def free(self, *blocks):
        self.pool.free_blocks([self.pool.blocks[block] for block in blocks if block != NO_BLOCK])

    def block(self, request, group, end):
        return self.tables[request.request_id][group][(end - 1) // BLOCK]

    def blocks(self, request, *pieces):
        """What `step` returns if it saves these groups and positions from the request's table."""
        return {piece: self.block(request, *piece) for piece in pieces}

    def put(self, request, group, end, block):
        """The table gets another block: a hit in vLLM's cache, or `NO_BLOCK` behind a window."""
        self.free(self.block(request, group, end))
        self.tables[request.request_id][group][(end - 1) // BLOCK] = block
        if block != NO_BLOCK:
            self.pool.touch([self.pool.blocks[block]])

    def cache(self, block, group, end):
        """The block gets a hash, and the next step's output confirms the block."""
        self.side.confirmed.marks.promise([block])
        self.pool._insert_block_hash(make_block_hash_with_group_id(hash_at(end), group), self.pool.blocks[block], end)

    def cached_copy(self, group, end):
        """A block that only vLLM's prefix cache has."""
        (block,) = self.new_blocks(1)
        self.cache(block, group, end)
        self.free(block)
        return block

    def held(self):
        return {block.block_id for block in self.pool.blocks if block.ref_cnt and not block.is_null}

    def is_idle(self):
        return not self.held() and self.side.snapshot()["open_jobs"] == 0

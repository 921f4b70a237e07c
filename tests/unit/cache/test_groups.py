"""Cache groups: what a plan says of a model that is supported, and each refusal of one that is not."""

from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from vllm.config import ModelConfig, ParallelConfig, PoolerConfig

from kvledger.cache.groups import Group, GroupPlan
from kvledger.cache.layers import PLACE_BYTES, stored_layers
from kvledger.cache.packed_size import packed_bytes
from kvledger.cache.plan import plan_groups
from kvledger.errors import UnsupportedError
from kvledger.identity.names import group_names, piece_names
from kvledger.worker.memory.layout import CacheLayout
from tests.support import plans
from tests.support.releases import Layer, cache_of, model_config, since, state
from tests.unit.refusals import refuses

FULL = Layer()
SLIDING = Layer("SlidingWindow", {"sliding_window": 64})
CHUNKED = Layer("ChunkedLocalAttention", {"attention_chunk_size": 64})
STATE = state()
RSWA = Layer("RSWA", {"rswa_window": 32})
HIDDEN = Layer("HiddenStateCache")
LAUNCHER = "external_launcher"
HASHES = [bytes([i]) for i in range(8)]


def make_plan(
    *,
    specs: Sequence[Layer] = (FULL,),
    max_model_len: int = 100,
    hash_block_size: int | None = None,
    transfer: bool = True,
    caching: bool = True,
    chunked: bool = True,
    pooling: str | None = None,
    attention: str = "FLASH_ATTN",
    backend: str | None = None,
    hit_unit: int | None = None,
    host_blocks: int | None = None,
    **parallel: int,
) -> GroupPlan:
    """The plan for a pool of 50 blocks; `parallel` sets fields of vLLM's ParallelConfig."""
    groups = [spec.group([f"layer{i}", f"other{i}"]) for i, spec in enumerate(specs)]
    cache = cache_of(*(replace(group, enable_kv_transfer=transfer) for group in groups), num_blocks=50)
    cache.hash_block_size = hash_block_size
    cache.cache_hit_alignment_tokens = hit_unit
    cache = replace(cache, hisparse_host_num_blocks=host_blocks) if host_blocks else cache
    pooler = pooling and PoolerConfig(seq_pooling_type=pooling)
    supported = ModelConfig.is_prefix_caching_supported.fget(SimpleNamespace(attn_type="decoder", pooler_config=pooler))
    layer = SimpleNamespace(attn_backend=SimpleNamespace(get_name=lambda: attention))
    config = SimpleNamespace(
        parallel_config=ParallelConfig(**parallel),
        model_config=model_config(
            max_model_len=max_model_len, pooler_config=pooler, is_prefix_caching_supported=supported
        ),
        scheduler_config=SimpleNamespace(enable_chunked_prefill=chunked),
        compilation_config=SimpleNamespace(static_forward_context={"layer0": layer, "experts": object()}),
        speculative_config=None,
        cache_config=SimpleNamespace(enable_prefix_caching=caching),
        max_in_flight_tokens=32,
        num_prefill_lookahead_tokens=0,
    )
    config.parallel_config.distributed_executor_backend = backend  # given to it, it would change the environment
    return plan_groups(config, cache)


def test_a_model_with_one_full_attention_group():
    assert make_plan() == GroupPlan(
        shard_bytes=2048,
        groups=(Group(index=0, block_size=16, layer_names=("layer0", "other0")),),
        hash_block_size=16,
        num_blocks=50,
        num_ranks=1,
        max_blocks_per_request=7,
    )


def test_ranks_of_decode_context_parallelism_divide_the_tokens_of_a_block():
    plan = make_plan(specs=[FULL, STATE], hash_block_size=16, tensor_parallel_size=4, decode_context_parallel_size=2)
    assert ([group.block_size for group in plan.groups], plan.num_shards) == ([32, 16], 4)


def test_groups_keep_vllms_numbers_and_what_is_made_anew_is_left_out():
    """A ring of raw keys, for instance: vLLM fills it again."""
    ring = Layer("CircularBuffer")
    plan = make_plan(specs=[FULL, ring, SLIDING])
    assert [group.index for group in plan.groups] == [0, 2]
    assert plan.other_layers == {"layer1", "other1"}
    caches = {name: torch.zeros(50, 16) for i in range(3) for name in (f"layer{i}", f"other{i}")}
    assert {group: list(layers) for group, layers in stored_layers(plan, caches).items()} == {
        0: ["layer0", "other0"],
        2: ["layer2", "other2"],
    }


@pytest.mark.parametrize(
    ("specs", "tokens", "blocks"),
    [
        *(([FULL], tokens, blocks) for tokens, blocks in ((1, 1), (16, 1), (17, 2))),
        ([FULL, SLIDING], 1000, 63 + 7),  # 63 tokens back and 32 in flight touch seven blocks
        ([FULL, STATE], 1000, 63 + 2),  # the states at the begin and at the end of a step
        ([state(num_speculative_blocks=3)], 1000, 2 + 3),  # and those of draft tokens
    ],
)
def test_how_many_blocks_the_longest_request_holds(specs, tokens, blocks):
    assert make_plan(specs=specs, max_model_len=tokens).max_blocks_per_request == blocks


def test_a_state_is_stored_where_vllm_hands_it_over_and_loaded_where_its_table_has_it():
    """vLLM writes the last block of the table again with each token, and what lies there may be the state of any."""
    plan = make_plan(specs=[FULL, STATE])
    tables = [[1, 2, 3], [0, 5, 6]]
    assert list(plan.table(tables)) == [1, 0, 2, 5, 3, 6]
    handed = {32: {1: 5}}
    assert list(plan.table(plan.with_states(tables, handed), lambda _: True)) == [1, 0, 2, 5, 3, 0]


def test_a_state_within_a_block_is_not_taken_for_that_at_its_end():
    plan = make_plan(specs=[FULL, STATE], hash_block_size=8)
    assert list(plan.with_states([[1, 2], [0, 5]], {24: {1: 5}})[1]) == [0, 0]


@pytest.mark.parametrize(
    ("specs", "hit_unit", "tail_unit"),
    [
        ([FULL, STATE], 8, 8),
        ([FULL, STATE], 16, 0),  # core goes on behind whole blocks only
        ([FULL, replace(SLIDING, block_size=8), STATE], 8, 8),
        ([FULL, SLIDING], 8, 0),
        ([replace(FULL, block_size=32), STATE], 8, 8),
    ],
)
def test_hits_may_end_within_a_block_where_core_can_go_on_there(specs, hit_unit, tail_unit):
    plan = make_plan(specs=specs, hash_block_size=8, hit_unit=hit_unit)
    assert plan.tail_unit == tail_unit
    assert plan.longest_hit(31) == (24 if tail_unit else 31 // plan.order.tokens * plan.order.tokens)


def test_a_prompt_that_ends_within_a_block_leaves_its_begin():
    """Each group's piece has the hash of the prompt's end. Smaller blocks of attention may be whole before that."""
    plan = make_plan(specs=[replace(FULL, block_size=32), FULL, STATE], hash_block_size=8, hit_unit=8)
    pieces = plan.end_pieces(56)
    assert [(p.group.index, p.number, p.end) for p in pieces] == [(2, 3, 56), (1, 3, 56), (0, 1, 56), (1, 2, 48)]
    assert [piece.is_whole for piece in pieces] == [False, False, False, True]
    name_of = piece_names(plan, HASHES)
    assert [name_of(p) for p in plan.end_pieces(8)] == [HASHES[0] + bytes([group]) for group in (2, 1, 0)]


def test_a_hit_needs_the_state_at_its_end_and_no_other():
    plan = make_plan(specs=[FULL, STATE])
    assert plan.always_seen(6) == range(0, 6, 2)
    assert plan.seen_back(6) == [5]


@pytest.mark.parametrize(
    "spec",
    [FULL, Layer("MLAAttention"), Layer("SinkFullAttention", {"sink_len": 16}), HIDDEN, SLIDING, STATE],
    ids=lambda s: s.kind,
)
def test_what_vllm_reuses_by_prefix_is_stored(spec):
    assert make_plan(specs=[spec]).groups[0].layer_names == ("layer0", "other0")


@since(35)
def test_a_dflash_draft_needs_only_the_window_at_the_end_of_the_request():
    """With 100 tokens and a window of 32, the draft reads from token 69 on, which is in the fifth block."""
    plan = make_plan(specs=[FULL, Layer("DFlashSlidingWindow", {"sliding_window": 32})]).for_request(100)
    needed = {tokens: [plan.place(i)[1] for i in plan.seen_back(plan.hit(tokens))] for tokens in (48, 64, 80, 96)}
    assert needed == {48: [], 64: [], 80: [4], 96: [5, 4]}


def test_chunked_layers_are_stored_beside_others():
    assert [group.chunk is None for group in make_plan(specs=[FULL, CHUNKED]).groups] == [True, False]


def test_ranks_are_those_of_all_stages():
    assert make_plan(tensor_parallel_size=4).num_ranks == 4
    assert make_plan(tensor_parallel_size=4, pipeline_parallel_size=2).num_ranks == 8
    assert make_plan(tensor_parallel_size=4, prefill_context_parallel_size=2).num_ranks == 8
    assert make_plan(backend=LAUNCHER).num_ranks == 1, "a launcher outside may start engines of one rank"


def test_ranks_that_divide_only_the_prompts_hold_the_same():
    """Unless decode-context parallelism divides the KV among them."""
    plan = make_plan(tensor_parallel_size=2, prefill_context_parallel_size=4)
    assert (plan.replicas, plan.num_shards) == (4, 2)
    divided = make_plan(tensor_parallel_size=2, prefill_context_parallel_size=4, decode_context_parallel_size=4)
    assert (divided.replicas, divided.num_shards) == (1, 8)


def test_a_rank_without_layers_of_a_group_has_place_holders():
    """So that a hit needs an object of every rank, whichever has layers."""
    plan = make_plan(specs=[FULL, SLIDING])
    here = {name: torch.zeros(50, 16) for name in ("layer0", "other0")}
    assert {index: list(layers) for index, layers in stored_layers(plan, here).items()} == {
        0: ["layer0", "other0"],
        1: ["none"],
    }
    assert CacheLayout.from_tensors(stored_layers(plan, {}, heads=4)[0], 50).object_bytes == 4 * PLACE_BYTES


@pytest.mark.parametrize(("hash_block_size", "per_block"), [(None, 1), (16, 1), (8, 2), (4, 4)])
def test_a_block_is_named_by_its_last_hash(hash_block_size, per_block):
    names = group_names(make_plan(hash_block_size=hash_block_size), HASHES)
    assert list(names) == [HASHES[i] for i in range(per_block - 1, 8, per_block)]
    assert names[1:2] == list(names)[1:2]


@pytest.mark.parametrize(
    ("given", "field", "value"),
    [
        ({"specs": [FULL, RSWA]}, "model", [FULL.name, RSWA.name]),
        ({"specs": [FULL, state(cached=False)]}, "mamba_cache_mode", "none"),
        ({"specs": [RSWA]}, "model", [RSWA.name]),
        ({"specs": [CHUNKED]}, "model", [CHUNKED.name]),
        ({"caching": False, "chunked": False}, "enable_prefix_caching", False),
        ({"caching": False, "pooling": "MEAN"}, "enable_prefix_caching", False),
        ({"transfer": False}, "model", [FULL.name]),
        ({"backend": LAUNCHER, "tensor_parallel_size": 2}, "distributed_executor_backend", LAUNCHER),
        ({"hash_block_size": 5}, "hash_block_size", 5),
        ({"hash_block_size": 32}, "hash_block_size", 32),
    ],
)
def test_what_is_not_supported_is_refused_by_name(given, field, value):
    with refuses(field, value):
        make_plan(**given)


@pytest.mark.parametrize("given", [{}, {"specs": [FULL, SLIDING]}, {"pooling": "LAST"}, {"attention": "FLASHINFER"}])
def test_an_engine_without_prefix_caching_has_the_same_plan(given):
    assert make_plan(caching=False, **given) == make_plan(**given)


def test_batch_invariance_is_refused_only_where_vllm_gives_up_prefix_caching_for_it(monkeypatch):
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", "1")
    assert make_plan(caching=False).groups
    with refuses("enable_prefix_caching", False):
        make_plan(caching=False, attention="TRITON_MLA")


def test_layers_that_share_kv_are_stored_once_with_the_layer_that_owns_it():
    """Gemma 3n: vLLM hands over the shared layers, too; they are views of their targets and in no group."""
    storage = torch.arange(2 * 50 * 16, dtype=torch.float32).view(2, 50, 16)
    caches = {"shared0": storage[0], "other0": storage[1], "layer0": storage[0], "shared1": storage[1][:]}
    stored = stored_layers(make_plan(), caches)[0]
    assert list(stored) == ["layer0", "other0"]
    assert all(stored[name] is caches[name] for name in stored)
    assert CacheLayout.from_tensors(stored, 50).object_bytes == 2 * 16 * 4


@pytest.mark.parametrize("foreign", [torch.clone, torch.t], ids=["other address", "same address, other strides"])
def test_a_layer_with_a_cache_of_its_own_outside_the_group_is_refused(foreign):
    storage = torch.zeros(50, 50)
    with refuses("kv_caches", ["draft.0"]):
        stored_layers(make_plan(), {"layer0": storage, "other0": torch.zeros(50, 50), "draft.0": foreign(storage)})


@pytest.mark.parametrize(
    "groups",
    [
        [plans.full()],
        [plans.sliding()],
        [plans.full(), plans.sliding(block_size=1)],
        [plans.full(0, 2), plans.full(1, 4)],
        [plans.sliding(0, 2, window=3), plans.full(1, 4), plans.sliding(3, 4, window=9)],
        [plans.full(0, 4), replace(plans.full(1, 2), chunk=7)],
    ],
)
def test_a_hit_needs_the_blocks_of_the_tokens_that_the_next_token_sees(groups):
    plan = plans.make_plan(*groups)
    ends = [(end, group) for end in range(1, 25) for group in groups if end % group.block_size == 0]
    for tokens in range(0, 25, 4):
        hit = [(end, group) for end, group in ends if end <= tokens]
        back = {g: tokens % g.chunk if g.chunk else g.window or tokens for g in groups}
        assert [g.first_seen(tokens) for g in groups] == [max(0, tokens - back[g]) // g.block_size for g in groups]
        needed = [i for i, (end, group) in enumerate(hit) if end > tokens - back[group]]
        always = [i for i, (_, group) in enumerate(hit) if not (group.window or group.chunk)]
        assert list(plan.always_seen(len(hit))) == always
        assert plan.seen_back(len(hit)) == [i for i in reversed(needed) if i not in always]
        assert plan.not_seen(1, len(hit)) == [i for i in range(1, len(hit)) if i not in needed]
        assert plan.hit(tokens + 3) == plan.begun(tokens - 3) == plan.begun(tokens) == len(hit)
    assert [plan.piece(i).end for i in range(len(ends))] == [end for end, _ in ends]
    assert all(plan.index_of(plan.piece(i)) == i for i in range(len(ends)))


def test_what_follows_from_the_kinds_of_the_groups():
    made = [make_plan(specs=specs) for specs in ([FULL], [SLIDING], [FULL, FULL], [STATE, FULL])]
    assert [plan.whole_loads for plan in made] == [False, True, True, True]
    assert [plan.recurrent for plan in made] == [False, False, False, True]
    assert [plan.steadiest.index for plan in made] == [0, 0, 0, 1]
    assert isinstance(made[0].num_shards, int)


def test_a_load_fails_as_a_whole_if_vllm_has_a_second_group_that_is_not_stored():
    """DeepSeek V4.1 has one stored group of nine. vLLM's scheduler ends the engine if it hears of single bad blocks."""
    assert make_plan(specs=[FULL, Layer("CircularBuffer")]).whole_loads


def test_a_table_leaves_out_unwanted_blocks_only_in_groups_that_slide():
    tables, is_kept = [[1, 2, 3], [4, 5]], lambda block: block == 5
    assert plans.make_plan().table(tables, is_kept) is tables[0]
    assert plans.make_plan(plans.sliding()).table(tables) is tables[1]
    assert list(plans.make_plan(plans.sliding()).table(tables, is_kept)) == [0, 5]
    assert list(plans.make_plan(plans.full(), plans.sliding()).table(tables, is_kept)) == [1, 0, 2, 5]


def test_a_group_with_more_copies_has_fewer_objects():
    """Of 12 ranks, 6 hold the same attention and 2 the same window. Two window blocks go with each attention block."""
    groups = replace(plans.full(0, 8), replicas=6), replace(plans.sliding(3, 4), replicas=2)
    plan = replace(plans.make_plan(*groups), num_ranks=12, replicas=2, shard_bytes=100)
    assert (plan.group_replicas, plan.stored_bytes) == (((0, 3),), (200 + 600 + 600) // 3)
    each_rank = plan.with_replicas(1)
    assert (each_rank.group_replicas, each_rank.num_shards, each_rank.stored_bytes) == ((), 12, 1200)
    assert [type(number) for number in (plan.group_replicas[0][1], plan.stored_bytes)] == [int, int]
    assert (replace(plans.make_plan(), shard_bytes=100).stored_bytes, replace(plan, groups=()).stored_bytes) == (100, 0)


def test_attention_is_packed_and_a_recurrent_state_is_not():
    attention, state = plans.full(), replace(plans.sliding(), recurrent=True)
    sizes = [replace(plans.make_plan(one), shard_bytes=1000, packs=True).stored_bytes for one in (attention, state)]
    assert sizes == [packed_bytes(1000), 1000] != [1000, 1000]


def test_only_a_group_that_reads_the_last_window_depends_on_the_request():
    usual = plans.make_plan(plans.full(), plans.sliding(1))
    plan = plans.make_plan(*usual.groups, replace(plans.sliding(2), only_last_window=True))
    assert usual.for_request(100) is usual
    assert [group.first_seen(16) for group in plan.for_request(100).groups] == [0, 2, 23]


@pytest.mark.parametrize(
    ("group", "tail_unit", "tokens"),
    [
        (plans.full(1), 0, 0),
        (plans.sliding(window=7), 0, 8),
        (plans.sliding(window=8), 0, 8),
        (replace(plans.full(1), chunk=12), 0, 12),
        (plans.sliding(window=1), 2, 2),
    ],
)
def test_a_state_reaches_back_in_whole_blocks_unless_hits_may_end_within_a_block(group, tail_unit, tokens):
    assert replace(plans.make_plan(plans.full(), group), tail_unit=tail_unit).looks_back == tokens


@pytest.mark.parametrize(("group", "needed"), [(plans.full(1), range(8)), (plans.sliding(), (0, 2, 4, 5, 6, 7))])
def test_a_hit_reads_all_blocks_of_full_attention_and_only_the_last_window(group, needed):
    assert plans.make_plan(plans.full(), group).needed(HASHES, 0, len(HASHES)) == [HASHES[i] for i in needed]


def test_a_group_has_no_state_where_vllm_hands_over_only_the_state_of_another_group():
    plan = make_plan(specs=[FULL, STATE, STATE])
    assert plan.with_states([[1], [2], [3]], {16: {1: 2}}) == [[1], [2], [0]]


def test_no_block_ends_before_the_first_block_is_full():
    assert [plans.make_plan().floor(tokens) for tokens in (-1, 3, 4, 7)] == [0, 0, 4, 4]


def test_hisparse_is_not_stored_although_its_host_group_has_a_known_kind():
    """Its steps read free blocks, so an early load could overwrite them."""
    with pytest.raises(UnsupportedError, match="HiSparse"):
        make_plan(host_blocks=100)

"""Which ranks count as replicas in each cache group. The numbers of heads are those of published models."""

from types import SimpleNamespace

import pytest
from vllm.config import ParallelConfig

from kvledger.cache.plan import plan_groups
from kvledger.cache.shared_heads import share_heads
from kvledger.keys import Heads
from kvledger.settings.loading import load_settings
from tests.support.releases import Layer, cache_of, group_of, model_config, since, state, until
from tests.unit.refusals import refuses

ONE_HEAD = Layer().group(["attention"])
TWO_HEADS = Layer().group(["attention"], num_kv_heads=2)
WINDOW = Layer("SlidingWindow", {"sliding_window": 64}).group(["window"])
MLA = Layer("MLAAttention").group(["mla"], max_tp_shards=1)
STATE = state().group(["state"])


def planned(groups, model, tp, *, draft=None, by_vllm=1, strides=(), settings=None, **parallel):
    """The plan, and how the engine shares with other tensor parallel sizes. `by_vllm` is vLLM's `kv_tp_replicas`."""
    cache = cache_of(*groups)
    cache.kv_tp_replicas, cache.kv_cache_layout = by_vllm, "LBHNC"
    cache.kv_cache_tensors = [SimpleNamespace(size=1 << 20, layer_stride=stride) for stride in strides]
    config = SimpleNamespace(
        parallel_config=ParallelConfig(tensor_parallel_size=tp, **parallel),
        model_config=model,
        speculative_config=draft and SimpleNamespace(uses_draft_kv_cache=lambda: True, draft_model_config=draft),
        cache_config=SimpleNamespace(enable_prefix_caching=True),
        max_in_flight_tokens=32,
        num_prefill_lookahead_tokens=0,
    )
    return share_heads(plan_groups(config, cache), config, cache, load_settings(settings or {}, {}))


def replicas(*engine, **more):
    plan, _ = planned(*engine, **more)
    return [group.replicas for group in plan.groups]


@pytest.mark.parametrize("share_tp", ["auto", "off"])
def test_qwen35_on_8_ranks_has_four_copies_of_each_kv_head_and_none_of_its_state(share_tp):
    plan, heads = planned([ONE_HEAD, STATE], model_config(2), 8, settings={"share_tp": share_tp})
    assert [group.replicas for group in plan.groups] == [4, 1]
    assert (heads, plan.num_shards, plan.group_replicas) == (None, 8, ((0, 4),))
    assert plan.stored_bytes == plan.shard_bytes * (2 + 8) // 2


def test_a_hybrid_model_with_more_ranks_than_heads_cannot_share_with_other_sizes():
    with refuses("share_tp", "on", naming="recurrent state"):
        planned([ONE_HEAD, STATE], model_config(2), 8, settings={"share_tp": "on"})


def test_a_hybrid_model_with_as_many_ranks_as_heads_keeps_its_keys():
    plan, heads = planned([ONE_HEAD, STATE], model_config(2), 2)
    assert (heads, plan.replicas, plan.group_replicas) == (Heads(2, 2), 1, ())


def test_kimi_k3_has_its_mla_cache_on_every_rank():
    assert replicas([MLA, STATE], model_config(96, use_mla=True), 8) == [8, 1]


def test_a_state_is_a_copy_only_where_vllm_says_so():
    assert replicas([state().group(["state"], tp_replicated=True), STATE], model_config(8), 4) == [4, 1]


def test_a_model_without_attention_has_no_copies():
    assert planned([STATE], model_config(0), 2)[1] is None
    assert replicas([STATE], model_config(0), 2) == [1]


def test_a_dense_model_with_few_heads_shares_with_other_sizes():
    plan, heads = planned([ONE_HEAD, WINDOW], model_config(4), 8)
    assert (heads, plan.replicas, plan.group_replicas) == (Heads(4, 4), 2, ())


@pytest.mark.parametrize(
    "named",
    [
        {"swa_num_key_value_heads": 8},
        {"attention_other_setting": {"num_attention_groups": 8}},
        {"num_key_value_heads": [4, 8]},
        {"block_configs": [{"attention": {"n_heads_in_group": None}}, {"attention": {"n_heads_in_group": 4}}]},
    ],
    ids=["MiMo-V2", "Step 3.5", "a list", "Nemotron NAS"],
)
@pytest.mark.parametrize(("tp", "copies"), [(8, 1), (16, 2)])
def test_layers_may_have_more_heads_than_vllms_total(named, tp, copies):
    plan, heads = planned([ONE_HEAD, WINDOW], model_config(4, named=named), tp)
    assert ([group.replicas for group in plan.groups], heads) == ([copies, copies], None)


def test_the_heads_of_a_vision_tower_do_not_count():
    named = {"image_num_key_value_heads": 16, "vision_config": {"num_key_value_heads": 16}}
    assert replicas([ONE_HEAD], model_config(4, named=named), 8) == [2]


def test_gemma_4_has_copies_only_in_the_layers_with_few_heads():
    full = Layer().group(["attention"], head_size=512)
    window = Layer("SlidingWindow", {"sliding_window": 64}).group(["window"], head_size=256, num_kv_heads=2)
    assert replicas([full, window], model_config(layers=[(256, 16), (512, 4)]), 8) == [2, 1]


@pytest.mark.parametrize(
    "group",
    [
        TWO_HEADS,
        Layer("MLAAttention").group(["indexer"]),
        Layer().group(["convolution"], head_size_v=0),
        Layer().group(["summary"], tokens_per_state=8),
    ],
    ids=["two heads", "an indexer", "no values", "compressed tokens"],
)
def test_only_one_ordinary_head_can_be_a_copy_by_the_number_of_heads(group):
    assert replicas([group, STATE], model_config(2), 8) == [1, 1]


def test_one_layer_in_doubt_decides_for_its_group():
    mixed = group_of({"attention": Layer().make(), "indexer": Layer("MLAAttention").make()})
    assert replicas([mixed], model_config(2), 8) == [1]


def test_ranks_that_divide_the_tokens_are_no_copies():
    assert replicas([STATE, MLA], model_config(96, use_mla=True), 8, decode_context_parallel_size=2) == [1, 1]


@since(35)
def test_the_heads_of_a_draft_model_count():
    assert replicas([ONE_HEAD], model_config(2), 8, draft=model_config(4)) == [2]


@until(34)
@pytest.mark.parametrize("doubt", [{"strides": (1, 2)}, {"draft": model_config(4)}], ids=["sizes", "draft"])
def test_a_scheduler_that_sees_only_the_first_layer_trusts_it_only_if_all_are_alike(doubt):
    assert replicas([ONE_HEAD, STATE], model_config(2), 8, **doubt) == [1, 1]


@pytest.mark.parametrize("by_vllm", [1, 4], ids=["a stage with a state", "a stage with MLA alone"])
def test_all_pipeline_stages_number_their_shards_alike(by_vllm):
    plan, _ = planned([MLA, STATE], model_config(96, use_mla=True), 4, by_vllm=by_vllm, pipeline_parallel_size=2)
    assert (plan.replicas, plan.group_replicas) == (1, ((0, 4),))

"""vLLM's own objects of the installed release, translated. A group that passes as another kind would store wrong bytes."""

import dataclasses
import runpy
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm import config as configs
from vllm.v1.core import single_type_kv_cache_manager as managers

from kvledger.cache.plan import plan_groups
from kvledger.vllm_glue import compat
from kvledger.vllm_glue.compat import CacheGroup, cache_groups, newer_facts
from kvledger_conformance.engine.compat import RELEASE, Shape, make_config
from tests.support.releases import MANAGED, Layer, cache_of, group_of, since, state, until
from tests.support.vllm_source import VLLM
from tests.unit.identity.engines import engine_facts, make_model
from tests.unit.refusals import refuses


def translated(group: object) -> CacheGroup:
    return cache_groups(cache_of(group))[0]


def window(tokens: int, **params: int) -> Layer:
    return Layer("SlidingWindow", {"sliding_window": tokens, **params})


@pytest.mark.parametrize(
    ("layer", "looks_back"),
    [
        (Layer(), (None, None, None)),
        (Layer("MLAAttention"), (None, None, None)),
        (window(64), (63, None, None)),
        (window(64, extra_retained_tokens=2), (65, None, None)),
        (Layer("ChunkedLocalAttention", {"attention_chunk_size": 32}), (None, 32, None)),
        (state(), (None, None, "align")),
        (state(cached=False), (None, None, "none")),
    ],
)
def test_a_group_says_what_it_looks_back_at(layer, looks_back):
    group = translated(layer.group())
    assert (group.known, group.block_size) == (True, 16)
    assert (group.window, group.chunk, group.state_mode) == looks_back


@until(34)
def test_every_field_of_the_spec_is_a_fact_as_in_earlier_releases_of_kvledger():
    fields = {field.name for field in dataclasses.fields(Layer().make())}
    assert translated(Layer().group()).facts.keys() == {"kind", *fields}


def test_the_window_is_a_fact_of_the_namespace():
    assert translated(window(64).group()).facts != translated(window(32).group()).facts


@pytest.mark.parametrize(
    "layer",
    [
        Layer("RSWA", {"rswa_window": 8}),
        Layer("CrossAttention"),
        pytest.param(Layer("FullAttention", {"non_causal": True}), marks=until(34)),  # later: prefix caching is off
    ],
)
def test_other_kinds_of_vllm_are_unknown(layer):
    assert not translated(layer.group()).known


@since(36)
def test_the_caches_of_sparse_attention_in_nemotron_shortcut_are_full_attention():
    """The model's package needs FlashInfer, so only the file with its specs runs here."""
    file = "models/nemotron_shortcut/nvidia/sdsa/sdsa_cache"
    sdsa = runpy.run_path(f"{VLLM}/{file}.py", run_name="vllm." + file.replace("/", "."))
    core = sdsa["SdsaCoreSpec"].from_spec(Layer().make().spec)
    indexer = sdsa["SdsaIndexerSpec"].from_spec(Layer("MLAAttention").make(dtype=torch.uint8).spec)
    layer_of = managers.FullAttentionManager.layer_config
    group = translated(group_of({"core": layer_of(core), "indexer": layer_of(indexer)}))
    assert (group.known, group.window, len(group.layer_kinds)) == (True, None, 2)


def test_a_derived_class_of_a_plugin_is_unknown_even_under_the_name_of_vllm():
    layer = Layer().make()
    base = managers.FullAttentionManager if MANAGED else type(layer)
    derived: Any = type(base.__name__, (base,), {"__module__": "plugin"})
    layer = derived.layer_config(layer.spec) if MANAGED else derived(**dataclasses.asdict(layer))
    assert not translated(group_of({"layer0": layer})).known


@pytest.mark.parametrize(("second", "known"), [("FullAttention", True), ("HiddenStateCache", False)])
def test_every_layer_of_a_group_counts(monkeypatch, second, known):
    monkeypatch.delitem(compat.KINDS, Layer("HiddenStateCache").name)
    group = translated(group_of({"a": Layer().make(), "b": Layer(second).make(head_size=16)}))
    assert (group.known, group.layer_names) == (known, ("a", "b"))


def test_a_release_that_moves_the_window_elsewhere_is_refused(monkeypatch):
    monkeypatch.setitem(compat.KINDS, Layer().name, "window")
    with refuses("vllm", naming="sliding_window" if MANAGED else "extra_retained_tokens"):
        translated(Layer().group())


def test_a_release_with_another_form_of_groups_is_refused():
    with refuses("vllm", naming="kv_cache_spec"):
        cache_groups(SimpleNamespace(kv_cache_groups=[object()]))


@since(36)
@pytest.mark.parametrize(("head_size", "differ"), [(8, False), (16, True)])
def test_the_scheduler_and_the_ranks_of_all_stages_see_the_same_cache(head_size, differ):
    """The scheduler gets no tensors, and a rank's groups have only the layers of its own stage."""
    from vllm.v1.core.kv_cache_planning import plan_kv_cache

    config = make_config(Shape(ranks=2, stages=2), "MooncakeLedgerConnector", "kvledger.connector", {})
    layers = {"a": Layer().make(), "b": Layer().make(head_size=head_size)}
    of_stages = [{name: layer} for name, layer in layers.items()]
    scheduler, ranks = plan_kv_cache(config, of_stages, [1 << 20] * 2, [group_of(layers)])

    [whole] = cache_groups(scheduler)
    for cache in (scheduler, *ranks):
        [group] = cache_groups(cache)
        assert (group.facts, group.layer_kinds) == (whole.facts, whole.layer_kinds)
        assert compat.layer_sizes_differ(cache) == differ
    assert compat.block_bytes(scheduler) == compat.block_bytes(ranks[0]) == layers["a"].spec.page_size_bytes


def test_kvledger_names_the_next_tokens_only_where_the_hash_of_vllm_lacks_them(tmp_path):
    plans = []
    engine_facts(
        make_model(tmp_path / "m"),
        change=lambda config, cache: plans.append(plan_groups(config, cache)),
        speculative_config={"method": "eagle", "num_speculative_tokens": 2, "model": str(make_model(tmp_path / "d"))},
        kv_transfer_config={"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both"},
    )
    assert (plans[0].ahead, plans[0].groups[0].reads_ahead) == (1, RELEASE < (0, 34))


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        pytest.param("attention_config", "indexer_logits_dtype", "float32", marks=since(34)),
        pytest.param("speculative_config", "custom_method", "mine", marks=since(34)),
        pytest.param("speculative_config", "speculator_options", {"a": 1}, marks=since(34)),
        pytest.param("speculative_config", "draft_decode_context_parallel_size", 2, marks=since(34)),
        pytest.param("speculative_config", "prefill_context_kv_only", True, marks=since(35)),
        pytest.param("lora_config", "enable_embedding_modules", True, marks=since(35)),
        pytest.param("cache_config", "sliding_window_cache_dtype", "fp8", marks=since(36)),
    ],
)
def test_a_newer_setting_is_a_fact_unless_it_has_its_default(part, name, value):
    config = SimpleNamespace(
        attention_config=configs.AttentionConfig(),
        speculative_config=configs.SpeculativeConfig(method="ngram", num_speculative_tokens=2, prompt_lookup_max=3),
        lora_config=configs.LoRAConfig(),
        cache_config=configs.CacheConfig(),
    )
    assert newer_facts(config) == {}
    assert hasattr(getattr(config, part), name)
    setattr(getattr(config, part), name, value)
    assert newer_facts(config) == {name: str(value)}


@since(34)
@pytest.mark.parametrize(
    ("extra", "access"),
    [({}, "IN_PROCESS"), ({"transfer_mode": "direct"}, "REGISTERS"), ({"protocol": "rdma"}, "IN_PROCESS")],
)
def test_vllm_learns_whether_the_cache_is_registered(extra, access):
    extra = {"master_server_address": "127.0.0.1:1", **extra}
    config = make_config(Shape(), "MooncakeLedgerConnector", "kvledger.connector", extra)
    assert config.kv_transfer_config.kv_cache_access().name == access

"""The facts of the namespace, letter by letter: if a name or a value changes, an upgrade loses every stored object.

`test_pairs.py` shows with vLLM's whole configuration that these facts tell engines apart.
"""

import copy
import functools
import itertools
import logging
import platform
import re
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace as Fields
from typing import Any, get_args

import pytest
import torch
from vllm.config import LoadConfig, ModelConfig
from vllm.config.cache import PrefixCachingHashAlgo
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core import kv_cache_utils

from kvledger.identity.model import model_facts
from kvledger.identity.namespace import build_keys, engine_facts, namespace_facts
from kvledger.keys import CHECKED, COMPRESSED, PACKED, Heads, KeySpace, fingerprint
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage
from kvledger.vllm_glue.compat import CacheGroup, LayerKind
from tests.support.plans import full, make_plan
from tests.support.secret_files import FIRST, write_secrets
from tests.unit.identity.engines import make_model
from tests.unit.refusals import refuses

SPEC = {"kind": "Spec", "num_kv_heads": "2", "head_size": "8"}
CACHE = {
    "specs": [SPEC],
    "layout": "LBNHC",
    "dtype": "",
    "fp8": "",
    "skipped_layers": [],
    "runtime_scales": False,
    "indexer": "auto",
}
USUAL = {
    "cache": CACHE,
    "layers": [("full.1",)],
    "blocks": [4, "sha256"],
    "tp": 8,
    "machine": {"platform": "cuda"},
    "draft": {},
    "adapters": {},
    "others": {},
}
SHARED = {"cache": CACHE | {"specs": [{"kind": "Spec", "head_size": "8"}]}}
DIRECT = {"transfer_mode": "direct"}
LORA = {"lora_dtype": "half", "target_modules": "q", "enable_mixed_moe_lora_format": "True"}
OTHERS = {"engram_config": "a", "diffusion_config": "b", "additional_config": "c"}


@functools.cache
def model() -> tuple[ModelConfig, object]:
    """A model and its folder. Not a fixture, because mutation testing would build a fixture again for each mutant."""
    folder = tempfile.TemporaryDirectory()
    return ModelConfig(str(make_model(Path(folder.name))), skip_tokenizer_init=True, dtype="float32"), folder


@pytest.fixture(autouse=True)
def device(monkeypatch) -> Fields:
    model()  # on the real platform
    device = Fields(device_name="cuda", is_cuda=lambda: False, is_rocm=lambda: False, fp8_dtype=lambda: "e4m3fn")
    monkeypatch.setattr("vllm.platforms.current_platform", device)
    for module in ("identity.namespace", "cache.kernel_blocks", "vllm_glue.compat"):
        monkeypatch.setattr(f"kvledger.{module}.cache_groups", lambda cache: cache.kv_cache_groups)
    return device


def keys_of(config, cache, plan, settings, *more, **named):
    return build_keys(config, cache, plan, Storage.at_master(settings), *more, **named)


def engine(*, groups=(1,), heads=None, settings=None, layers=(), **changed: Any) -> tuple[Any, ...]:
    """The arguments of `namespace_facts`."""
    parts: dict[str, dict[str, Any]] = {
        "cache": {"cache_dtype": "auto", "prefix_caching_hash_algo": "sha256", "kv_cache_dtype_skip_layers": []},
        "attention": {"backend": None, "indexer_kv_dtype": "auto", "backend_per_kind": {}},
        "device": {"device_type": "cuda"},
        "parallel": {
            "tensor_parallel_size": 8,
            "pipeline_parallel_size": 1,
            "decode_context_parallel_size": 1,
            "prefill_context_parallel_size": 3,
            "cp_kv_cache_interleave_size": 5,
        },
    }
    config = {f"{name}_config": Fields(**fields | changed.pop(name, {})) for name, fields in parts.items()}
    rest = {"model_config": model()[0], "load_config": LoadConfig(), "speculative_config": None, "lora_config": None}
    group = CacheGroup(kind="", layer_names=(), stored=True, names_every_kind=True, layer_kinds=layers, facts=SPEC)
    cache = Fields(kv_cache_groups=[group] * (max(groups) + 1), kv_cache_layout="LBNHC")
    return (
        Fields(**config | rest | dict.fromkeys(OTHERS) | changed),
        cache,
        make_plan(*map(full, groups)),
        Settings(**settings or {}),
        heads,
    )


def facts(**changed: Any) -> dict[str, Any]:
    return namespace_facts(*engine(**changed))


@functools.cache
def of_model(load_format: str = "auto") -> dict[str, Any]:
    return model_facts(model()[0], LoadConfig(load_format=load_format), Settings())


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, {}),
        ({"cache": {"cache_dtype": "fp8"}}, {"cache": CACHE | {"dtype": "fp8_e4m3", "fp8": "e4m3fn"}}),
        ({"cache": {"cache_dtype": "fp8_e5m2"}}, {"cache": CACHE | {"dtype": "fp8_e5m2", "fp8": "e4m3fn"}}),
        ({"cache": {"kv_cache_dtype_skip_layers": [2, 1]}}, {"cache": CACHE | {"skipped_layers": ["1", "2"]}}),
        ({"attention": {"indexer_kv_dtype": "fp8"}}, {"cache": CACHE | {"indexer": "fp8"}}),
        ({"parallel": {"decode_context_parallel_size": 2}}, {"tp": [8, 3, 2, 5]}),
        (
            {"parallel": {"pipeline_parallel_size": 2}},
            {"layers": [1, 2, ""], "cache": CACHE | {"specs": [{"kind": "Spec"}]}},
        ),
        ({"heads": Heads(2, 1)}, SHARED | {"tp": "any, 2 heads"}),
        ({"heads": Heads(1, 1), "settings": DIRECT}, SHARED | {"tp": "any, 1 heads"}),
        ({"heads": Heads(2, 1), "settings": DIRECT}, SHARED | {"tp": "any, 2 heads in each layer"}),
        ({"lora_config": Fields(lora_dtype="auto", target_modules=None, enable_mixed_moe_lora_format=False)}, {}),
        ({"lora_config": Fields(**LORA)}, {"adapters": LORA}),
        (OTHERS, {"others": OTHERS}),
        ({"settings": {"integrity": "crc32c"}}, {"integrity": "crc32c"}),
    ],
)
def test_facts_keep_their_spelling(changed, expected):
    assert facts(**changed) == of_model() | USUAL | expected


def test_facts_of_the_machine_and_its_environment(device, monkeypatch):
    monkeypatch.setattr("os.environ", {"VLLM_ROCM_X": "1", "VLLM_PP_LAYER_PARTITION": "3,1"})
    assert facts(parallel={"pipeline_parallel_size": 2})["layers"] == [1, 2, "3,1"]
    plugin = {"backend": Fields(name="CUSTOM", get_path=lambda: "a.B")}
    cpu = {"platform": "cuda", "machine": platform.machine(), "amx": torch.cpu._is_amx_tile_supported()}
    assert facts(device={"device_type": "cpu"}, attention=plugin)["machine"] == cpu | {"backend": "a.B"}
    device.is_rocm = lambda: True
    assert facts()["machine"] == {"platform": "cuda", "backend": "", "environment": {"VLLM_ROCM_X": "1"}}


def test_facts_of_formats(device):
    layers = (LayerKind(kernel_tokens=128), LayerKind(kernel_tokens=64, is_nvfp4=True, is_bytes=True))
    split = {"kernel_blocks": [[0, 64], [1, 64]]}
    assert facts(layers=layers)["cache"] == CACHE | split
    assert facts(layers=layers, heads=Heads(2, 1))["cache"] == SHARED["cache"]
    assert facts(layers=layers, heads=Heads(2, 1), settings=DIRECT)["cache"] == SHARED["cache"] | split
    device.is_rocm = lambda: True
    assert facts(layers=layers)["cache"] == CACHE | split | {"fp8": "e4m3fn"}


@pytest.mark.parametrize("own", [{}, {"parallel_drafting": True, "draft_load_config": LoadConfig("sharded_state")}])
def test_facts_of_a_draft_model(own):
    usual = {"method": "eagle", "draft_model_config": model()[0], "draft_load_config": None, "parallel_drafting": False}
    usual |= {"kv_cache_dtype": None}
    draft = facts(speculative_config=Fields(uses_draft_kv_cache=lambda: True, **usual | own))["draft"]
    assert draft == {"method": "eagle", "parallel": bool(own), "model": of_model("sharded_state" if own else "auto")}


@pytest.mark.parametrize(
    ("groups", "settings", "expected"),
    [
        ((1,), {"cache_prefix": "p", "read_format_1": True}, {"group": 1, "cache_prefix": "p", "reads_old": True}),
        ((0, 1), {"read_format_1": False}, {"group": None}),
        ((0,), {"compression": "zstd", "read_format_1": False}, {"also_reads": (COMPRESSED,)}),
        ((0,), {"compression": "zstd", "read_format_1": False} | DIRECT, {}),
        ((0,), {"integrity": "off", "read_format_1": False}, {"format": 0, "reads_old": True}),
        ((0,), {"tenant_id": "team-a", "read_format_1": False}, {"tenant": "-t647918a08d2ff95d"}),
        (
            (0,),
            {"tenant_id": "team-a", "read_tenantless": True},
            {"tenant": "-t647918a08d2ff95d", "reads_tenantless": True},
        ),
    ],
)
def test_the_key_space_follows_groups_and_settings(groups, settings, expected):
    given = engine(groups=groups, settings=settings, heads=Heads(2, 1))
    assert keys_of(*given) == KeySpace(namespace=fingerprint(namespace_facts(*given)), heads=Heads(2, 1), **expected)


def test_the_key_space_has_the_secrets_of_the_stores_memory():
    config, cache, plan, settings, _ = engine()
    storage = replace(Storage.at_master(settings), store_secrets=(Secret(FIRST),))
    assert build_keys(config, cache, plan, storage).store_secrets == (Secret(FIRST),)


@pytest.mark.parametrize(
    ("kv_type", "settings", "formats"),
    [
        ("bfloat16", {}, [PACKED, CHECKED]),
        ("bfloat16", {"compression": "zstd"}, [PACKED, COMPRESSED, CHECKED]),
        ("bfloat16", {"compression": "off"}, [CHECKED, PACKED]),
        ("bfloat16", DIRECT, [CHECKED]),
        ("bfloat16", {"integrity": "off"}, [0, 1]),
        ("fp8", {}, [CHECKED]),
    ],
)
def test_the_formats_that_an_engine_writes_and_reads(kv_type, settings, formats):
    keys = keys_of(*engine(settings=settings, cache={"cache_dtype": kv_type}))
    assert [form.format for form in keys.forms(1)] == formats


@pytest.mark.parametrize(
    ("own", "of_first_rank", "written"), [("auto", "auto", PACKED), ("fp8", "auto", PACKED), ("auto", "fp8", CHECKED)]
)
def test_all_processes_write_one_format_although_a_checkpoint_sets_the_cache_type_in_some(own, of_first_rank, written):
    """vLLM sets the type when it builds an attention layer. The scheduler builds none, and a pipeline stage may have none."""
    bf16 = copy.deepcopy(model()[0])
    bf16.dtype = torch.bfloat16
    process, rank = (engine(model_config=bf16, cache={"cache_dtype": name}) for name in (own, of_first_rank))
    assert keys_of(*process, of_ranks=engine_facts(rank[0], Settings())).format == written


def test_the_log_has_a_digest_of_each_fact_so_that_engines_can_be_compared(caplog):
    with caplog.at_level(logging.DEBUG, logger="kvledger.identity.namespace"):
        keys = keys_of(*engine())
    info, debug = (r for r in caplog.records if r.name == "kvledger.identity.namespace")
    assert (info.levelno, debug.levelno) == (logging.INFO, logging.DEBUG)
    assert '"dtype": "torch.float32"' in debug.getMessage()
    assert keys.namespace in info.getMessage()
    digests = dict(re.findall(r"(\w+)=(\w+)", info.getMessage().partition(";")[0]))
    assert digests == {name: fingerprint({name: value})[:8] for name, value in facts().items() if value}


@pytest.mark.parametrize(
    "rewritten",
    [
        {},
        {"cache": {"cache_dtype": "fp8"}},
        {"cache": {"cache_dtype": "fp8_ds_mla"}},
        {"attention": {"indexer_kv_dtype": "mxfp4"}},
        {"cache": {"kv_cache_dtype_skip_layers": [1]}},
        {"additional_config": {"chosen": 1}},
        {"engram_config": Fields(dp_shared_memory=False)},
    ],
)
def test_the_scheduler_has_the_keys_of_a_rank_whose_model_has_edited_the_configuration(rewritten):
    rank = engine(**rewritten)
    assert keys_of(*engine(), of_ranks=engine_facts(rank[0], Settings())) == keys_of(*rank)


def test_the_scheduler_has_the_keys_of_a_rank_whose_model_has_edited_a_configuration_without_a_file():
    """As with a model of ModelScope, which has no commit."""
    scheduler, rank = copy.deepcopy(model()[0]), copy.deepcopy(model()[0])
    scheduler.model = rank.model = "org/elsewhere"
    rank.hf_config.rope_parameters["rope_type"] = "deepseek_yarn"
    own, theirs = (engine(model_config=m, settings={"weights_version": "1"}) for m in (scheduler, rank))
    assert keys_of(*own) != keys_of(*theirs)
    assert keys_of(*own, of_ranks=engine_facts(theirs[0], theirs[3])) == keys_of(*theirs)


def test_only_the_paths_of_a_peer_group_do_not_count():
    def others(**fields):
        return facts(engram_config=Fields(**{"peer_group_size": 8, "peer_group_store": "/job1"} | fields))["others"]

    assert others() == others(peer_group_store="/job2") != others(peer_group_size=4)
    assert others(peer_group_thp_dir="/job1") == others(peer_group_thp_dir="/job2")


def test_a_plugins_configuration_counts_by_its_hash_and_not_by_its_address():
    class Options:
        def __init__(self, value):
            self.compute_hash = lambda: value

    first, again, other = Options("1"), Options("1"), Options("2")
    assert facts(additional_config=first) == facts(additional_config=again) != facts(additional_config=other)
    assert facts(additional_config=first)["others"] == {"additional_config": f"{Options.__qualname__} 1"}


def test_a_layout_that_changes_no_object_has_its_usual_name(monkeypatch):
    monkeypatch.setattr("kvledger.identity.namespace.renamed_layouts", lambda _: {"LBNHC": "usual"})
    assert facts()["cache"] == CACHE | {"layout": "usual"}


def test_an_engine_that_copies_the_weights_of_its_peers_is_no_engine_with_random_weights(monkeypatch):
    rank = {"load_config": LoadConfig("dummy"), "instance_id": "1"}
    random_weights = facts(**rank)
    monkeypatch.setenv("VLLM_ELASTIC_EP_SCALE_UP_LAUNCH", "1")
    assert facts(instance_id="1") == facts(**rank) != random_weights
    assert facts(instance_id="2") == of_model("dummy") | USUAL | {"others": {"weights_of_peers": "2"}}


def test_weights_that_a_running_engine_shares_need_a_version():
    """The other engine may have updated its weights, so the files on this host do not identify them."""
    load = LoadConfig("model_share")
    with refuses("weights_version", naming="model_share"):
        facts(load_config=load)
    first, second = (facts(load_config=load, settings={"weights_version": version}) for version in ("1", "2"))
    assert first != second


def test_start_lines_are_equal_exactly_if_vllm_computes_equal_block_hashes(monkeypatch, caplog):
    monkeypatch.setattr(kv_cache_utils, "NONE_HASH", None, raising=False)
    monkeypatch.setattr(kv_cache_utils, "_NONE_HASH_SEED", None)
    caplog.set_level(logging.INFO, logger="kvledger.identity.namespace")
    starts, namespaces = [], set()
    for function, seed in 2 * [*itertools.product(get_args(PrefixCachingHashAlgo), [None, "0", "123"])]:
        monkeypatch.delenv("PYTHONHASHSEED", raising=False)
        if seed:
            monkeypatch.setenv("PYTHONHASHSEED", seed)
        kv_cache_utils.init_none_hash(get_hash_fn_by_name(function))
        namespaces.add(keys_of(*engine(cache={"prefix_caching_hash_algo": function})).namespace)
        starts.append((caplog.records[-1], (function, kv_cache_utils.NONE_HASH)))
    for (line, hashes), (other_line, other_hashes) in itertools.combinations(starts, 2):
        promised = line.getMessage() == other_line.getMessage() and line.levelno == logging.INFO
        assert promised == (hashes == other_hashes)
    assert len(namespaces) == len(get_args(PrefixCachingHashAlgo)), "stored objects keep their keys"


def test_an_engine_that_stores_each_ranks_copy_has_other_keys():
    assert facts(settings={"store_copies_once": False}) == facts() | {"copies": "none"}


def test_the_key_space_has_the_copies_of_the_plan_and_the_secrets(tmp_path):
    config, cache, plan, settings, _ = engine(settings={"secret_file": write_secrets(tmp_path / "secret", FIRST)})
    plan = replace(plan, groups=(replace(plan.groups[0], replicas=2),))
    keys = keys_of(config, cache, plan, settings, secrets=(Secret(FIRST),))
    assert (keys.replicas, keys.secrets) == (((1, 2),), (Secret(FIRST),))

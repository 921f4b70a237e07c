"""What a user's variables and flags do to the namespace, with vLLM's own configuration."""

import dataclasses
import itertools
import json
import logging
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest
import torch
from vllm import envs
from vllm.compilation.passes.inductor_pass import CallableInductorPass
from vllm.config import CacheConfig, DiffusionConfig, MultiModalConfig
from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackend
from vllm.v1.attention.backends.triton_attn import TritonAttentionBackend

from kvledger.identity.vllm_fields import FIELDS
from kvledger.identity.vllm_variables import VARIABLES
from kvledger.keys import Heads, fingerprint
from tests.support.releases import since, until
from tests.unit.identity.engines import engine_facts, make_model

pytestmark = pytest.mark.vllm_interface

INVARIANT = {"VLLM_BATCH_INVARIANT": "1"}
QUANTIZED = {"model_config.quantization": "fp8"}
MEDIA = "model_config.multimodal_config"
NEMOTRON = {"model_config._architecture": "NemotronH_Nano_VL_V2"}
FP8_PREFILL = SimpleNamespace(name="ROCM_AITER_FLYDSL_FP8")


@pytest.fixture
def facts(tmp_path):
    """Takes variables in capitals, what vLLM has decided by its path, and vLLM's flags."""

    def find(given: dict[str, Any], **model: Any) -> dict[str, Any]:
        def decide(config, _):
            for path in (name for name in given if "." in name):
                *sections, name = path.removeprefix(".").split(".")
                owner = config
                for section in sections:
                    owner = getattr(owner, section)
                object.__setattr__(owner, name, given[path])

        with pytest.MonkeyPatch.context() as patch:
            for name in filter(str.isupper, given):
                patch.setenv(name, given[name])
            flags = {name: value for name, value in given.items() if name.islower() and "." not in name}
            return engine_facts(make_model(tmp_path, config=model), change=decide, heads=Heads(2, 1), **flags)

    return find


def media(**options: Any) -> dict[str, Any]:
    return {MEDIA: MultiModalConfig(**options)}


def layers(backend: type) -> dict[str, Any]:
    return {"compilation_config.static_forward_context": {"a": SimpleNamespace(get_attn_backend=lambda: backend)}}


def compiled_with(function: Any) -> dict[str, Any]:
    return {"compilation_config.inductor_compile_config": {"mine": CallableInductorPass(function)}}


def foreign_pass(graph):
    """Stands for a user's rewrite of the graph."""


@pytest.mark.parametrize(
    ("both", "second"),
    [
        ({}, INVARIANT),
        (
            {"VLLM_HUMMING_ONLINE_QUANT_CONFIG": '{"dtype": "int4"}'},
            {"VLLM_HUMMING_ONLINE_QUANT_CONFIG": '{"dtype": "int8"}'},
        ),
        pytest.param({}, {"VLLM_MARLIN_INPUT_DTYPE": "int8"}, marks=until(33)),
        pytest.param({}, {"VLLM_FP8_MOE_REQUANT": "mxfp4"}, marks=since(34)),
        ({}, {"VLLM_CPU_INT4_W4A8": "0"}),
        ({}, {"VLLM_FLOAT32_MATMUL_PRECISION": "medium"}),
        ({}, {"VLLM_FLASHINFER_MOE_A2A_LOW_PRECISION_COMBINE": "1"}),
        ({}, {"FLA_TRIL_PRECISION": "tf32"}),
        (media(), {"VLLM_VIDEO_LOADER_BACKEND": "opencv_dynamic"}),
        ({}, {"attention_config": {"use_prefill_query_quantization": True}}),
        ({}, {"attention_config": {"use_non_causal": True}}),
        ({}, {"attention_config.mla_prefill_backend": FP8_PREFILL}),
        ({}, {"mamba_config.enable_stochastic_rounding": True}),
        ({}, {"kv_sharing_fast_prefill": True}),
        ({}, {"disable_sliding_window": True}),
        ({}, {"model_config.config_format": "mistral"}),
        ({}, {"compilation_config": {"inductor_passes": {"mine": "json.dumps"}}}),
        (compiled_with(json.dumps), compiled_with(json.loads)),
        ({}, {"compilation_config.inductor_compile_config": {"post_grad_custom_post_pass": foreign_pass}}),
        ({}, {"compilation_config.backend": "elsewhere.compile"}),
        ({"enable_lora": True}, {"lora_config.enable_moe_shared_loras": True}),
        (media(), media(media_io_kwargs={"video": {"num_frames": 8}})),
        (media(enable_mm_embeds=True), media(enable_mm_embeds=True, limit_per_prompt={"image": 0, "video": 0})),
        (media(enable_mm_embeds=True), media(enable_mm_embeds=True, language_model_only=True)),
        (media() | NEMOTRON, {"max_model_len": 96}),
        (QUANTIZED, {"kernel_config.moe_backend": "marlin"}),
        (QUANTIZED, {"kernel_config.linear_backend": "marlin"}),
        (QUANTIZED, {"VLLM_USE_DEEP_GEMM": "0"}),
    ],
    ids="+".join,
)
def test_a_choice_that_changes_the_kv_has_keys_of_its_own_in_every_start(facts, both, second):
    assert facts(both) != facts(both | second) == facts(both | second)


@pytest.mark.parametrize(
    ("both", "second"),
    [
        ({}, {"VLLM_BATCH_INVARIANT": "0", "VLLM_FLOAT32_MATMUL_PRECISION": "highest", "FLA_USE_FAST_OPS": "0"}),
        ({}, {"VLLM_LOGGING_LEVEL": "ERROR", "VLLM_HOST_IP": "127.0.0.2", "VLLM_SERVICE_HOST": "127.0.0.3"}),
        ({}, {"VLLM_USE_DEEP_GEMM": "0", "kernel_config.moe_backend": "triton"}),
        (QUANTIZED, {"VLLM_ALLREDUCE_USE_SYMM_MEM": "0", "attention_config.flash_attn_version": 2}),
        ({}, {"attention_config": {"mla_prefill_backend": "FLASHINFER"}, "enforce_eager": False}),
        ({}, {"parallel_config.tensor_parallel_size": 2} | layers(TritonAttentionBackend)),
        (media(), media(limit_per_prompt={"image": 0}, mm_processor_cache_gb=1) | {"max_model_len": 96}),
        (INVARIANT, {"max_num_seqs": 3, "max_num_batched_tokens": 777, "VLLM_PORT": "5000", "seed": 7}),
    ],
    ids="+".join,
)
def test_a_choice_that_leaves_the_kv_alone_keeps_the_keys(facts, both, second):
    assert facts(both) == facts(both | second)


@pytest.mark.parametrize(
    ("given", "model"),
    [
        ({}, {}),
        ({"enforce_eager": False, "enable_lora": True}, {}),
        ({"speculative_config": {"method": "ngram", "num_speculative_tokens": 2}}, {}),
        ({}, {"sliding_window": 0}),
        (media(media_io_kwargs={"video": {"video_backend": "nemotron_vl"}}) | NEMOTRON | {"max_model_len": None}, {}),
        ({"attention_config.use_non_causal": True, ".diffusion_config": DiffusionConfig(canvas_length=8)}, {}),
    ],
)
def test_what_vllm_has_set_by_itself_is_no_fact(facts, given, model):
    """Such engines have stored their objects without these facts."""
    assert set(facts(given, **model)["others"]) <= {"diffusion_config"}


def test_engines_with_simulated_routing_do_not_share_with_each_other(facts):
    simulated = {"VLLM_MOE_ROUTING_SIMULATION_STRATEGY": "uniform_random"}
    assert len({fingerprint(facts(given)) for given in ({}, simulated, simulated)}) == 3


@pytest.mark.parametrize(
    "choose",
    [
        lambda file: {"VLLM_HUMMING_INPUT_QUANT_CONFIG": str(file)},
        lambda file: media(mm_encoder_attn_dtype="fp8", mm_encoder_fp8_scale_path=str(file)),
    ],
)
def test_a_file_that_a_choice_names_counts_by_its_content(facts, tmp_path_factory, choose):
    def with_file(**content):
        file = tmp_path_factory.mktemp("host") / "choice.json"
        file.write_text(json.dumps(content))
        return facts(choose(file))

    assert with_file(a=1) == with_file(a=1) != with_file(a=2)


# -- equal bits ------------------------------------------------------------


@pytest.mark.parametrize(
    "second",
    [
        {"parallel_config.tensor_parallel_size": 2},
        {"parallel_config.enable_expert_parallel": True},
        layers(TritonAttentionBackend),
        {"attention_config.flash_attn_version": 2},
        {"compilation_config.pass_config.fuse_allreduce_rms": True},
        {"kernel_config.moe_backend": "triton"},
        {"enforce_eager": False},
        {"enable_lora": True},
        {"VLLM_USE_FUSED_MOE_GROUPED_TOPK": "0"},
    ],
    ids="+".join,
)
def test_with_batch_invariance_even_the_rounding_counts(facts, second):
    both = INVARIANT | layers(CPUAttentionBackend)
    assert facts(both) != facts(both | second) == facts(both | second)


@pytest.mark.parametrize(("given", "namespaces"), [({}, 1), (INVARIANT, 2)])
def test_only_with_batch_invariance_the_name_of_the_gpu_counts(facts, monkeypatch, given, namespaces):
    def on(name):
        monkeypatch.setattr(torch.cuda, "get_device_name", lambda: name)
        return fingerprint(facts(given | {"device_config.device_type": "cuda"}))

    assert len({on("NVIDIA H100"), on("NVIDIA H200"), on("NVIDIA H100")}) == namespaces


# -- a newer vLLM ----------------------------------------------------------


def test_an_unknown_variable_counts_if_it_is_set_and_its_value_is_not_logged(facts, monkeypatch, caplog):
    usual = facts({})
    monkeypatch.delitem(VARIABLES, "VLLM_API_KEY")
    assert "VLLM_API_KEY" in envs.environment_variables
    assert facts({}) == usual
    with caplog.at_level(logging.WARNING):
        first, again, other = (facts({"VLLM_API_KEY": key}) for key in ("hidden", "hidden", "other"))
    assert usual != first == again != other
    assert "VLLM_API_KEY" in caplog.text
    assert "hidden" not in caplog.text + str(first)


@pytest.mark.parametrize(
    ("kind", "name", "flag"),
    [
        ("ModelConfig", "seed", {"seed": 7}),
        ("SchedulerConfig", "watermark", {"scheduler_config.watermark": 0.5}),  # pydantic has the default
        ("LoRAConfig", "max_loras", {"enable_lora": True, "max_loras": 2}),
        ("VllmConfig", "lora_config", {"enable_lora": True}),
    ],
)
def test_an_unknown_field_counts_unless_it_has_its_default(facts, monkeypatch, kind, name, flag):
    usual = facts({})
    assert facts(flag) == usual
    monkeypatch.delitem(FIELDS, (kind, name))
    assert usual == facts({}) != facts(flag) == facts(flag)


def test_an_unknown_field_that_no_user_has_set_costs_no_hits(facts):
    ports = itertools.count()

    @dataclasses.dataclass
    class Newer:
        __module__ = CacheConfig.__module__
        port: int = dataclasses.field(default_factory=ports.__next__)
        blocks: int = dataclasses.field(default=0, init=False)
        rank: int = pydantic.Field(default=0, init=False)
        _resolved: bool = False
        approximate: bool = False

    derived = Newer(_resolved=True)
    derived.blocks = derived.rank = 5
    assert facts({".offload_config": derived}) == facts({}) != facts({".offload_config": Newer(approximate=True)})

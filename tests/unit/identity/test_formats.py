"""Two GPUs get the same facts exactly if vLLM writes the same format on both. vLLM's own platform classes stand for them."""

import functools
import importlib.util
import sys
from types import SimpleNamespace as Fields
from typing import Any

import pytest
import torch
from vllm.config import AttentionConfig, CompilationMode
from vllm.platforms.interface import DeviceCapability, Platform, PlatformEnum
from vllm.v1.attention.backend import MultipleOf

from kvledger.identity.formats import fp8_of_other_caches, page_formats
from tests.support import vllm_source
from tests.support.releases import MANAGED, Layer, cache_of, group_of, since
from tests.unit.identity.engines import engine_facts, make_model

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]

CUDA = {"A100": (8, 0), "A10": (8, 6), "L40": (8, 9), "H200": (9, 0), "B200": (10, 0), "B300": (10, 3), "RTX": (12, 0)}
ROCM = ("gfx90a", "gfx942", "gfx950", "gfx1100", "gfx1201", "gfx1250")


@functools.cache
def rocm_module(architecture: str) -> Any:
    """vLLM's module for ROCm reads the GPU's name when it is imported."""
    spec: Any = importlib.util.find_spec("vllm.platforms.rocm")
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("torch.cuda.get_device_properties", lambda _: Fields(gcnArchName=architecture))
        for kernels in ("vllm._C", "vllm._C_stable_libtorch"):  # here these are built for CPUs, perhaps for others
            patch.setitem(sys.modules, kernels, None)
        spec.loader.exec_module(module)
    return module


def cuda_platform(name: str) -> Platform:
    class Simulated(Platform):
        _enum = PlatformEnum.CUDA
        get_device_capability = classmethod(lambda _, device_id=0: DeviceCapability(*CUDA[name]))

    return Simulated()


@pytest.fixture
def on(monkeypatch):
    """Makes vLLM believe in a GPU, and returns its platform."""

    def switch(name: str) -> Any:
        if name in ROCM:
            monkeypatch.setitem(sys.modules, "vllm.platforms.rocm", rocm_module(name))
        platform = rocm_module(name).RocmPlatform() if name in ROCM else cuda_platform(name)
        monkeypatch.setattr("vllm.platforms.current_platform", platform)
        return platform

    return switch


def formats(dtype="auto", *, draft=None, fused=False, compiled=True, **attention) -> dict[str, Any]:
    usual_draft = {"uses_draft_kv_cache": lambda: True, "kv_cache_dtype": None, "attention_backend": None}
    config: Any = Fields(
        cache_config=Fields(cache_dtype=dtype),
        attention_config=AttentionConfig(**attention),
        speculative_config=draft and Fields(**usual_draft | draft),
        compilation_config=Fields(
            mode=CompilationMode.VLLM_COMPILE if compiled else CompilationMode.NONE,
            pass_config=Fields(fuse_qk_norm_rope_kvcache=fused),
        ),
    )
    return page_formats(config)


def sharing(on, devices, facts) -> list[set[str]]:
    """The sets of devices that have equal facts."""
    found: dict[str, set[str]] = {}
    for name in devices:
        on(name)
        found.setdefault(repr(facts()), set()).add(name)
    return sorted(found.values(), key=len)


@pytest.mark.parametrize("dtype", ["auto", "fp8", "fp8_e5m2", "fp8_ds_mla", "nvfp4_ds_mla", "turboquant_4bit_nc"])
def test_all_generations_of_cuda_share_a_cache_with_one_format_under_the_facts_of_0_4_0(on, dtype):
    assert sharing(on, CUDA, lambda: formats(dtype)) == [set(CUDA)]
    assert formats(dtype).keys() == {"dtype", "fp8", "indexer"}


@pytest.mark.parametrize("engine", [{"dtype": "nvfp4"}, {"draft": {"kv_cache_dtype": "nvfp4"}}], ids=["model", "draft"])
def test_nvfp4_has_its_own_format_on_sm100(on, engine):
    apart = {"B200", "B300"}
    assert sharing(on, CUDA, lambda: formats(**engine)) == [apart, set(CUDA) - apart]


def test_turboquant_keys_are_shared_where_vllm_chooses_the_same_fp8_type(on, monkeypatch):
    from vllm.v1.attention.ops import triton_turboquant_decode as kernels

    def chosen_by_vllm():
        from vllm.platforms import current_platform

        monkeypatch.setattr(kernels, "current_platform", current_platform)
        monkeypatch.setattr(kernels, "_FP8_E4B15", {})
        monkeypatch.setattr(
            "torch.cuda.get_device_capability", lambda _: tuple(current_platform.get_device_capability())
        )
        return kernels._use_fp8_e4b15()

    expected = sharing(on, CUDA, chosen_by_vllm)
    assert len(expected) == 2
    assert sharing(on, CUDA, lambda: formats("turboquant_k8v4")) == expected


def latent_cache(*dtypes: torch.dtype) -> Any:
    """One group as in DeepSeek V3.2. Up to 0.34 the scheduler gets only its first layer, and the tensors."""
    layers = {f"layer{i}": Layer("MLAAttention").make(dtype=dtype) for i, dtype in enumerate(dtypes)}
    cache = cache_of(group_of(layers if MANAGED else {"layer0": layers["layer0"]}))
    cache.kv_cache_tensors = [Fields(layer_stride=dtype.itemsize, size=1024) for dtype in dtypes]
    return cache


@pytest.mark.parametrize("dtypes", [(torch.bfloat16, torch.uint8), (torch.uint8, torch.bfloat16)], ids=str)
def test_an_indexer_on_rocm_has_the_fp8_type_of_its_gpu(on, dtypes):
    cache = latent_cache(*dtypes)
    for name in ROCM:
        fp8_type = on(name).fp8_dtype()
        assert fp8_of_other_caches(cache) == str(fp8_type)
    assert sharing(on, ROCM, lambda: fp8_of_other_caches(cache)) == [{"gfx942"}, set(ROCM) - {"gfx942"}]
    on("H200")
    assert fp8_of_other_caches(cache) == ""


def test_an_mi300x_and_an_mi355x_have_other_namespaces_for_an_indexer(on, monkeypatch, tmp_path):
    def facts(name):
        def change(_, cache):
            vars(cache).update(vars(latent_cache(torch.uint8, torch.bfloat16)))
            on(name)

        try:
            return engine_facts(make_model(tmp_path), change=change)
        finally:
            monkeypatch.undo()  # vLLM builds the next configuration for the real platform

    assert facts("gfx942") != facts("gfx950") == facts("gfx1201")


@since(35)
def test_a_draft_whose_backend_splits_the_blocks_has_another_namespace(tmp_path):
    def facts(alignment):
        def change(_, cache):
            layer = Layer(block_size=128)
            draft = layer.make(num_kv_heads=2, block_stride_alignment=alignment)
            cache.kv_cache_groups = [group_of({"model": layer.make(num_kv_heads=2), "draft": draft})]
            cache.kv_cache_layout = "LBHNC"

        return engine_facts(make_model(tmp_path), change=change)

    assert facts(None) == facts(MultipleOf(1024)) != facts(MultipleOf(64))


def test_all_gpus_of_rocm_share_a_plain_cache_under_the_facts_of_0_4_0(on, monkeypatch):
    monkeypatch.setenv("VLLM_ROCM_USE_AITER", "1")
    cache = latent_cache(torch.bfloat16, torch.bfloat16)
    for name in ROCM:
        on(name)
        assert formats(fused=True) == {"dtype": "", "fp8": "", "indexer": "auto"}
        assert fp8_of_other_caches(cache) == ""


def test_turboquant_on_rocm_has_another_order_with_flydsl(on, monkeypatch):
    def facts(name, *, flydsl):
        on(name)
        monkeypatch.setattr("vllm.v1.attention.ops.flydsl_turboquant_decode._FLYDSL_AVAILABLE", flydsl)
        return formats("turboquant_4bit_nc")

    assert facts("gfx950", flydsl=True) != facts("gfx950", flydsl=False) == facts("gfx1201", flydsl=False)
    assert facts("gfx942", flydsl=False).keys() == {"dtype", "fp8", "indexer"}, "its FP8 type has kept it apart"


@since(35)
def test_octave_has_another_format_on_rdna4(on):
    def chosen_by_vllm():
        rocm = sys.modules["vllm.platforms.rocm"]
        return rocm.on_rdna4(), rocm.RocmPlatform.fp8_dtype()

    assert sharing(on, ROCM, lambda: formats("octave_k3v4")) == sharing(on, ROCM, chosen_by_vllm)


def test_one_gpu_of_rocm_shuffles_the_cache_of_unified_attention(on, monkeypatch):
    monkeypatch.setenv("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", "1")
    assert sharing(on, ROCM, formats) == [{"gfx1250"}, set(ROCM) - {"gfx1250"}]


@pytest.mark.parametrize("chosen", [{"backend": "ROCM_ATTN"}, {"backend_per_kind": {"full_attention": "ROCM_ATTN"}}])
def test_a_compiler_pass_interleaves_the_values_of_rocm_attn(on, monkeypatch, chosen):
    on("gfx942")
    assert "values" not in formats(**chosen)
    monkeypatch.setenv("VLLM_ROCM_USE_AITER", "1")
    assert formats(**chosen, fused=True) != formats(**chosen) == formats(**chosen, fused=True, compiled=False)


def test_the_backend_of_a_draft_counts_only_on_rocm(on):
    draft = {"attention_backend": Fields(name="ROCM_AITER_FA")}
    on("gfx942")
    assert formats(draft=draft) != formats()
    on("H200")
    assert formats(draft=draft) == formats()


def test_the_cache_type_of_a_draft_counts_if_it_is_another(on):
    on("H200")
    assert formats("fp8", draft={"kv_cache_dtype": "fp8_e4m3"}) == formats("fp8")
    assert formats("fp8", draft={"kv_cache_dtype": "fp8_e5m2"}) != formats("fp8")
    assert formats("fp8", draft={"kv_cache_dtype": "fp8_e5m2", "uses_draft_kv_cache": lambda: False}) == formats("fp8")


def test_vllm_still_chooses_the_writer_of_nvfp4_as_kvledger_assumes():
    """FlashInfer cannot be imported here. `tests/simulated/published` builds this backend on simulated devices."""
    source = (vllm_source.VLLM / "v1/attention/backends/flashinfer.py").read_text(encoding="utf-8")
    assert "is_device_capability_family(f) for f in (80, 90, 120)" in source

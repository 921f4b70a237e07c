"""The format of a page, where vLLM's spec gives only its size (contract G29).

Equal settings can give other bytes on another GPU. Each fact here names the format and not the device, so devices with one
format share. An engine has a fact only if its cache could have a second format. All other engines keep their keys.
"""

from typing import TYPE_CHECKING, Any

import torch

from kvledger.vllm_glue.compat import draft_has_kv, has_byte_cache

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

# Names for the model's own type, and for one type: the spec says which it is.
_PLAIN = ("auto", "float16", "bfloat16", "float32", "half", "float")
_FP8_E4M3 = ("fp8", "fp8_e4m3")
_NVFP4 = ("nvfp4", "nvfp4_4over6")
_INTERLEAVING_BACKENDS = ("ROCM_ATTN", "ROCM_SEGMENTED_ATTN")
"""These change the order of values when a compiler pass gives their writes to AITER."""


def page_formats(vllm_config: "VllmConfig") -> dict[str, Any]:
    """The cache's types, and what this device makes of them. Only a rank knows both for sure."""
    from vllm.platforms import current_platform

    dtype = _type_name(vllm_config.cache_config.cache_dtype)
    draft_dtype = _draft_type(vllm_config, dtype)
    facts: dict[str, Any] = {
        "dtype": dtype,
        "fp8": str(current_platform.fp8_dtype()) if dtype else "",
        "indexer": str(vllm_config.attention_config.indexer_kv_dtype),
    }
    if draft_dtype != dtype:  # the namespace has the spec of a group's first layer only, and a draft's layers come last
        facts["draft_dtype"] = draft_dtype
    if current_platform.is_rocm():
        return facts | _on_rocm(vllm_config, {dtype, draft_dtype})
    if current_platform.is_cuda():
        return facts | _on_cuda({dtype, draft_dtype})
    return facts


def has_bf16_kv(vllm_config: "VllmConfig", formats: dict[str, Any]) -> bool:
    """Whether attention keeps its KV as bf16. `formats` has the `page_formats` that the engine's processes have agreed on.

    A checkpoint can turn the type "auto" into FP8, but only in a process that builds an attention layer. The answer decides
    the keys, so it must not depend on that.
    """
    name = vllm_config.cache_config.cache_dtype
    is_chosen = name != "auto" and name in _PLAIN
    is_bf16 = name == "bfloat16" if is_chosen else vllm_config.model_config.dtype == torch.bfloat16
    return bool(is_bf16 and not formats["dtype"])


def fp8_of_other_caches(kv_cache_config: "KVCacheConfig") -> str:
    """The FP8 type of caches that are quantized although the main cache is not, such as an indexer's.

    Only ROCm has two such types: gfx94x writes e4m3fnuz, and other GPUs write e4m3fn.
    """
    from vllm.platforms import current_platform

    return str(current_platform.fp8_dtype()) if current_platform.is_rocm() and has_byte_cache(kv_cache_config) else ""


def _type_name(chosen: object) -> str:
    name = str(chosen)
    if name in _PLAIN:
        return ""
    return "fp8_e4m3" if name in _FP8_E4M3 else name


def _draft_type(vllm_config: "VllmConfig", dtype: str) -> str:
    chosen = vllm_config.speculative_config.kv_cache_dtype if draft_has_kv(vllm_config) else None
    return dtype if chosen is None else _type_name(chosen)


def _on_cuda(dtypes: set[str]) -> dict[str, str]:
    from vllm.platforms import current_platform

    facts = {}
    if not dtypes.isdisjoint(_NVFP4):
        facts["nvfp4_scales"] = "swizzled" if current_platform.is_device_capability_family(100) else "linear"
    if "turboquant_k8v4" in dtypes:
        facts["turboquant_keys"] = "e4m3" if current_platform.has_device_capability(89) else "e4b15"
    return facts


def _on_rocm(vllm_config: "VllmConfig", dtypes: set[str]) -> dict[str, Any]:
    from vllm import envs
    from vllm.platforms import current_platform

    facts: dict[str, Any] = {}
    if any(name.startswith("turboquant") for name in dtypes) and not current_platform.is_fp8_fnuz():
        from vllm.v1.attention.ops.flydsl_turboquant_decode import is_flydsl_available

        facts["turboquant_scales"] = "behind the block" if is_flydsl_available() else "with each token"
    if any(name.startswith("octave") for name in dtypes) and not current_platform.is_fp8_fnuz():
        facts["octave"] = "rdna4" if current_platform.is_device_capability(120) else "common"
    if envs.VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT and current_platform.is_device_capability(125):
        facts["unified_attention"] = "shuffled"  # other GPUs ignore the variable in this backend
    if others := _other_backends(vllm_config):
        facts["backends"] = others
    backends = {getattr(vllm_config.attention_config.backend, "name", ""), *others.values()}
    if envs.VLLM_ROCM_USE_AITER and not backends.isdisjoint(_INTERLEAVING_BACKENDS):
        compilation = vllm_config.compilation_config
        fused = compilation.mode.name == "VLLM_COMPILE" and compilation.pass_config.fuse_qk_norm_rope_kvcache
        facts["values"] = "interleaved" if fused else "plain"
    return facts


def _other_backends(vllm_config: "VllmConfig") -> dict[str, str]:
    """Backends that the user has chosen for some layers only. The fact `machine` has the backend of all others."""
    chosen = dict(vllm_config.attention_config.backend_per_kind)
    if draft_has_kv(vllm_config) and (of_draft := vllm_config.speculative_config.attention_backend) is not None:
        chosen["draft"] = of_draft
    return {layers: backend.name for layers, backend in sorted(chosen.items())}

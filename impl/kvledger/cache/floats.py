"""Finds the parts of the KV cache in which a NaN proves a fault: plain floats that the model has written (contract G40).

Anything else can hold any bits in a healthy engine. So a layer counts only if its spec is of a known, plain kind.
"""

import math
import re
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from kvledger.vllm_glue.compat import draft_has_kv, layer_specs

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

_WIDE_FLOATS = (torch.float16, torch.bfloat16, torch.float32)
_KEYS_AND_VALUES = ("AttentionSpec", "FullAttentionSpec", "SlidingWindowSpec", "ChunkedLocalAttentionSpec")
_LATENT = ("MLAAttentionSpec", "SlidingWindowMLASpec")
_RECURRENCES = ("MAMBA1", "MAMBA2", "GDN_ATTN", "LINEAR")


class Floats(NamedTuple):
    """The numbers in one block of a layer."""

    dtype: torch.dtype
    state: range | None = None
    """The bytes of a recurrent state within its page. None for attention, whose numbers fill the page."""


def plain_floats(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig") -> dict[str, Floats]:
    """By layer, in the model's order. A draft's layers are left out, because a draft need not write each token's KV."""
    specs = layer_specs(kv_cache_config)
    modules = vllm_config.compilation_config.static_forward_context
    names = [name for name in {**modules, **specs} if name in specs]
    own = [name for name in names if not getattr(modules.get(name), "is_draft_layer", False)]
    if own == names and draft_has_kv(vllm_config):
        own = _before_draft(names, vllm_config.model_config.get_total_num_hidden_layers())
    return {name: floats for name in own if (floats := floats_of(specs[name]))}


def _before_draft(names: list[str], model_layers: int) -> list[str]:
    """Not every model runner marks a draft's layers. They come last, and their numbers start again or follow the model's."""
    previous = 0
    for count, name in enumerate(names):
        number = re.search(r"\.(\d+)\.", name)
        if number is None or not previous <= int(number[1]) < model_layers:
            return names[:count]
        previous = int(number[1])
    return names


def floats_of(spec: Any) -> Floats | None:
    """None if the layer's format is packed or unknown."""
    kind = type(spec).__name__
    if kind == "MambaSpec":
        return _of_state(spec)
    # Indexers, compressors and convolutions borrow these specs. They have no values, or name no cache type.
    is_attention = kind in _KEYS_AND_VALUES and spec.head_size_v > 0
    is_latent = kind in _LATENT and spec.cache_dtype_str is not None and spec.model_version is None
    return _of_attention(spec) if is_attention or is_latent else None


def _of_state(spec: Any) -> Floats | None:
    """Only the recurrence. The convolution before it has spare columns for draft tokens, and further parts are scales or rings."""
    if spec.mamba_type.name not in _RECURRENCES or len(spec.shapes) > 2 or len(spec.shapes) != len(spec.dtypes):
        return None
    sizes = [math.prod(shape) * dtype.itemsize for shape, dtype in zip(spec.shapes, spec.dtypes, strict=True)]
    return Floats(spec.dtypes[-1], range(sum(sizes[:-1]), sum(sizes))) if spec.dtypes[-1] in _WIDE_FLOATS else None


def _of_attention(spec: Any) -> Floats | None:
    from vllm.platforms import current_platform

    token_bytes = spec.num_kv_heads * (spec.head_size + spec.head_size_v) * spec.dtype.itemsize
    if spec.tokens_per_state != 1 or spec.num_heads * spec.state_content_size_bytes != token_bytes:
        return None
    if spec.kv_quant_mode.name == "NONE" and spec.dtype in _WIDE_FLOATS:
        return Floats(spec.dtype)
    if spec.kv_quant_mode.name == "FP8_PER_TENSOR" and spec.dtype.itemsize == 1 and current_platform.is_cuda():
        # The spec does not say which FP8 type it has, but E4M3's NaN is a NaN in E5M2, too. On some AMD GPUs it is a number.
        return Floats(torch.float8_e4m3fn)
    return None

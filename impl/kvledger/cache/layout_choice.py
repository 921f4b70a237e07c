"""Which KV cache layout kvledger asks vLLM for. vLLM follows the request if the attention backend supports the layout.

A layout names its dimensions from the outermost on: Layer, Block, Head, token (N), Content. With B first, a block is one
address range. Swapping L and B does not change the bytes of an object, so stored objects stay valid.
"""

import os
from typing import TYPE_CHECKING

from kvledger.settings.config import Settings

if TYPE_CHECKING:
    from vllm.config import VllmConfig

_LAYERS_FIRST = {"BLNHC": "LBNHC", "BLHNC": "LBHNC"}
_KERNEL_BLOCK_SIZES = (16, 32, 64)
"""vLLM may split other blocks for a kernel. It can do that only with layers first, and else refuses to start."""
_SECOND_CACHE = ("index_", "indexer", "sparse_att", "sparse_config", "global_head", "block_configs")
"""Parts of field names in a model's configuration. Such a model may have caches of several sizes."""


def wanted_layout(settings: Settings) -> str | None:
    """vLLM hook `get_required_kvcache_layout`. None leaves the choice to vLLM.

    kvledger does not ask for blocks first, because nobody has measured attention with it. VLLM_KV_CACHE_LAYOUT chooses it.
    """
    return "LBHNC" if settings.share_tp == "on" and settings.objects_by_layer else None


def renamed_layouts(vllm_config: "VllmConfig") -> dict[str, str]:
    """The layouts that have another name in the namespace. Stored keys depend on this rule.

    If a backend or another connector has put blocks first, and that changes no object, the name is that of layers first.
    """
    return _LAYERS_FIRST if _may_put_blocks_first(vllm_config) else {}


def _may_put_blocks_first(vllm_config: "VllmConfig") -> bool:
    from vllm.platforms import current_platform

    cache = vllm_config.cache_config
    return (
        current_platform.is_cuda()
        and not os.environ.get("VLLM_KV_CACHE_LAYOUT")
        and (not cache.user_specified_block_size or cache.block_size in _KERNEL_BLOCK_SIZES)
        and _has_equal_layers(vllm_config)
    )


def _has_equal_layers(vllm_config: "VllmConfig") -> bool:
    """With unequal layers, blocks first would change vLLM's cache groups."""
    model = vllm_config.model_config
    fields = {name: value for name, value in model.hf_text_config.to_dict().items() if value}
    return not (
        model.is_hybrid
        or model.is_attention_free
        or model.use_mla
        or model.get_sliding_window()
        or model.attention_chunk_size
        or vllm_config.speculative_config
        or vllm_config.cache_config.kv_cache_dtype_skip_layers
        or set(fields.get("layer_types", ())) - {"full_attention"}
        or any(part in name for name in fields for part in _SECOND_CACHE)
    )

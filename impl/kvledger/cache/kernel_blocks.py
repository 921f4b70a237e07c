"""The order of bytes within a block, where vLLM splits the block for a kernel (contract G30).

FlashInfer takes at most 64 tokens on most GPUs. If heads lie outside tokens, a block of 576 tokens then has all heads of the
first 64 tokens first. FlashAttention has all tokens of the first head first. The two objects have the same size.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from kvledger.errors import UnsupportedError
from kvledger.keys import Heads
from kvledger.settings.config import Settings
from kvledger.vllm_glue.compat import CacheGroup, cache_groups

if TYPE_CHECKING:
    import torch
    from vllm.v1.kv_cache_interface import KVCacheConfig


def ordered_groups(kv_cache_config: "KVCacheConfig", heads: Heads | None, settings: Settings) -> dict[int, CacheGroup]:
    """The groups, by number, in which the size of a kernel's block changes the bytes of an object."""
    if heads is not None and not settings.objects_by_layer:  # such an object has each head's tokens in their order
        return {}
    heads_outside = kv_cache_config.kv_cache_layout == "LBHNC"
    return {
        index: group
        for index, group in enumerate(cache_groups(kv_cache_config))
        if group.stored and group.state_mode is None and (group.has_nvfp4 or (heads_outside and not group.latent))
    }


def kernel_block_facts(groups: Mapping[int, CacheGroup]) -> dict[str, list[list[int]]]:
    """For the namespace: each group that a later layer splits further than its first layer does, as a draft's layer may.

    The namespace has the first layer's size already, in that layer's spec.
    """
    sizes = [
        [index, _named_tokens(group)]
        for index, group in groups.items()
        if _named_tokens(group) != group.layer_kinds[0].kernel_tokens
    ]
    return {"kernel_blocks": sizes} if sizes else {}


def check_kernel_blocks(
    groups: Mapping[int, CacheGroup], kv_caches: "Mapping[str, torch.Tensor]", num_blocks: int
) -> None:
    """vLLM splits blocks after the keys are fixed. So a rank compares its tensors with what the namespace says.

    Raises:
        UnsupportedError: vLLM has split a block in a way that its specs did not announce.
    """
    for group in groups.values():
        for name in sorted(kv_caches.keys() & group.layer_names):
            pieces = len(kv_caches[name]) // num_blocks
            if pieces > 1 and group.heads > 1 and group.block_size != pieces * _named_tokens(group):
                raise UnsupportedError(
                    field=f"kv_caches[{name!r}]",
                    value=f"kernel blocks of {group.block_size // pieces} tokens",
                    remedy=f"vLLM's specs announce {_named_tokens(group)} tokens, so an engine with another order of "
                    "bytes could have the same keys; give the model and its draft the same attention backend, or set "
                    "VLLM_KV_CACHE_LAYOUT=LBNHC",
                )


def _named_tokens(group: CacheGroup) -> int:
    """vLLM gives all layers of a group one size, which each of their kernels takes."""
    return math.gcd(*(layer.kernel_tokens for layer in group.layers_known_everywhere))

"""Which part of a layer's cache each rank holds.

The answer comes from the way in which vLLM's layers divide their weights. It does not come from kvledger,
nor from the numbers of copies in vLLM's cache specs, on which kvledger relies.
"""

from typing import NamedTuple

import torch
from vllm.model_executor.layers.linear import QKVParallelLinear
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.v1.kv_cache_interface import KVCacheSpec, MLAAttentionSpec

from tests.simulated.published.model import Model


class Share(NamedTuple):
    """Two ranks hold the same bytes of a layer exactly if their shares are equal."""

    weights: int
    """The number of the slice of the weights from which the rank computes its cache."""
    tokens: int
    """Which of a block's tokens the rank holds, under decode-context parallelism."""


def shares_by_layer(model: Model) -> dict[str, list[Share]]:
    """The share of each rank, for each layer whose cache vLLM reuses for a hit."""
    layers = model.config.compilation_config.static_forward_context
    parents = {child: parent for root in model.modules for parent in root.modules() for child in parent.children()}
    shares = {}
    for group in model.rank_cache.kv_cache_groups:
        if not group.prefix_cacheable:
            continue
        context_ranks = model.config.parallel_config.decode_context_parallel_size if group.dcp_sharded else 1
        for name, spec in group.kv_cache_specs.items():
            alike = _ranks_with_equal_weights(layers[name], parents[layers[name]], spec, model.ranks)
            shares[name] = [Share(rank // alike, rank % context_ranks) for rank in range(model.ranks)]
    return shares


def _ranks_with_equal_weights(layer: torch.nn.Module, parent: torch.nn.Module, spec: KVCacheSpec, ranks: int) -> int:
    """How many ranks in a row compute this layer's cache from the same weights."""
    if isinstance(layer, MambaBase):
        # A state has the channels of its convolution, and vLLM divides these among the ranks.
        slices = layer.conv1d.output_size // layer.conv1d.output_size_per_partition
        return ranks // slices
    for projection in (*layer.children(), *parent.children()):
        if isinstance(projection, QKVParallelLinear):
            # The weight loader gives rank r the slice `r // num_kv_head_replicas` of the keys and values.
            return projection.num_kv_head_replicas
    if isinstance(spec, MLAAttentionSpec):
        # A latent vector has no heads. Each rank computes all of it, also in indexers and compressors.
        return ranks
    raise NotImplementedError(f"how do ranks divide the cache of a {type(layer).__name__}? Add the rule to {__file__}")

"""Which ranks hold the same bytes of a cache group. Such ranks have *replicated KV*, and save each block once between them.

A rank that is no replica has its own *share*: other heads, other tokens, or its part of a recurrent state. If a share is taken for
a replica, ranks load each other's bytes. So ranks count as replicas only if vLLM's facts show that for every layer of the
group, and `scheduler/replication_check.py` tests the result on real KV. Spec: `Replicas` of `Copies`.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from kvledger.cache.drafts import heads_differ
from kvledger.cache.ranks import replicas
from kvledger.vllm_glue.compat import CacheGroup, LayerKind, draft_has_kv, layer_sizes_differ

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

_KV_HEADS = re.compile(r"kv_heads?$|key_value_heads$|head_kv$|attention_groups$|query_groups$|query_group_num$")
"""How the names of fields end that give a number of KV heads, such as `swa_num_key_value_heads`."""
_GROUP_SIZE = "n_heads_in_group"
"""Models from a neural architecture search give each layer's KV heads as the size of a group of query heads."""
_OTHER_TOWER = re.compile(r"vision|visual|image|audio|speech")


def replicas_of_all(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", groups: Sequence[CacheGroup]) -> int:
    """How many ranks hold the same bytes in all groups, by vLLM's own count."""
    parallel = vllm_config.parallel_config
    declared = int(kv_cache_config.kv_tp_replicas)
    if declared > 1 and parallel.pipeline_parallel_size > 1:
        # Up to 0.35 vLLM counts only the layers of this pipeline stage, but all stages must number their shards alike.
        layers = [layer for group in groups for layer in group.layer_kinds]
        if heads_differ(vllm_config) or any(layer.max_shards is None for layer in layers):
            declared = 1
    return replicas(parallel, declared)


def replicas_of_group(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", group: CacheGroup) -> int:
    """How many ranks, one after the other, hold the same bytes in every layer of this group."""
    parallel = vllm_config.parallel_config
    tp = int(parallel.tensor_parallel_size)
    divides_tokens = group.dcp_sharded and parallel.decode_context_parallel_size > 1
    if tp == 1 or divides_tokens or not _knows_every_layer(vllm_config, kv_cache_config, group):
        return replicas(parallel, 1)
    shard_counts = [count for layer in group.layer_kinds for count in _shard_counts(vllm_config, layer, tp)]
    counts = [tp // count if tp % count == 0 else 1 for count in shard_counts]
    return replicas(parallel, math.gcd(*counts))


def _knows_every_layer(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", group: CacheGroup) -> bool:
    """Up to vLLM 0.34 the scheduler sees only a group's first layer. That layer stands for all only if all layers are alike."""
    if group.names_every_kind:
        return True
    return not layer_sizes_differ(kv_cache_config) and not heads_differ(vllm_config)


def _shard_counts(vllm_config: "VllmConfig", layer: LayerKind, tp: int) -> list[int]:
    """Into how many different parts the ranks may divide this layer. In doubt each rank has its own part."""
    if layer.max_shards is not None:
        return [layer.max_shards]
    if not layer.is_one_kv_head:
        return [tp]
    # With more ranks than KV heads, vLLM gives neighbours the same head. A spec does not say how many heads the layer has in
    # all, nor whether the layer belongs to the draft model. So every number counts that the layer could have.
    models = [vllm_config.model_config]
    if draft_has_kv(vllm_config):
        models.append(vllm_config.speculative_config.draft_model_config)
    counts = [count for model in models for count in _kv_head_counts(model, layer.head_size)]
    return [count for count in counts if count > 0] or [tp]


def _kv_head_counts(model: "ModelConfig", head_size: int) -> set[int]:
    """Each number of KV heads that a layer of this model with this head size may have."""
    architecture = model.model_arch_config
    if architecture.per_layer_overrides:  # vLLM knows each layer, as for Gemma 4
        layers = [architecture[index] for index in range(len(architecture.per_layer_overrides))]
        if counts := {layer.total_num_kv_heads for layer in layers if layer.head_size == head_size}:
            return counts
    named = _named_kv_heads(model.hf_text_config.to_dict(), architecture.total_num_attention_heads)
    return {model.get_total_num_kv_heads(), *named}


def _named_kv_heads(section: object, query_heads: int) -> Iterator[int]:
    """Each number of KV heads in a part of the model's configuration. vLLM's own total is only one of them."""
    if isinstance(section, list | tuple):
        for item in section:
            yield from _named_kv_heads(item, query_heads)
    elif isinstance(section, Mapping):
        for key, value in section.items():
            name = str(key)
            if _OTHER_TOWER.search(name):
                continue
            if _KV_HEADS.search(name):
                yield from _numbers(value)
            elif name == _GROUP_SIZE:
                yield from (query_heads // size for size in _numbers(value))
            else:
                yield from _named_kv_heads(value, query_heads)


def _numbers(value: object) -> list[int]:
    """The positive numbers in a field, which may have one number for each layer."""
    values = value if isinstance(value, list | tuple) else [value]
    return [number for number in values if isinstance(number, int) and number > 0]

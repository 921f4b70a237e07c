"""Reads vLLM's configuration into a `GroupPlan`. An engine that kvledger cannot serve correctly is refused at start."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvledger.cache.drafts import drafting_groups, tokens_ahead
from kvledger.cache.groups import Group, GroupPlan
from kvledger.cache.ranks import check_launcher, num_ranks, replicas
from kvledger.errors import ConfigError

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheGroupSpec, KVCacheSpec


def _kinds() -> "list[type[KVCacheSpec]]":
    """Types of groups whose content is a function of the tokens alone, so that vLLM reuses it by their hashes.

    The exact types, not what is derived from them: R-SWA caches and hidden states are full attention to vLLM's memory
    planning, and depend on more.
    """
    from vllm.v1 import kv_cache_interface

    names = (
        "FullAttentionSpec",
        "MLAAttentionSpec",
        "SinkFullAttentionSpec",
        "SlidingWindowSpec",
        "SlidingWindowMLASpec",
        "ChunkedLocalAttentionSpec",
        "MambaSpec",
    )
    # getattr: not every supported release has each of them, nor (below) each of the marks
    return [getattr(kv_cache_interface, name) for name in names if hasattr(kv_cache_interface, name)]


def layer_specs(spec: "KVCacheSpec") -> "list[KVCacheSpec]":
    """The spec of each layer, where vLLM keeps layers with rows of different sizes in one group."""
    return list(getattr(spec, "kv_cache_specs", {"": spec}).values())


def _is_known(spec: "KVCacheSpec") -> bool:
    return all(type(one) in _kinds() and not getattr(one, "non_causal", False) for one in layer_specs(spec))


def _is_left_out(group: "KVCacheGroupSpec") -> bool:
    """Whether vLLM rebuilds what the group holds, so that nobody stores it: scratch memory, replicas of other groups."""
    return not (getattr(group.kv_cache_spec, "prefix_cacheable", True) and getattr(group, "enable_kv_transfer", True))


def _kind(group: "KVCacheGroupSpec") -> str:
    kinds = dict.fromkeys(
        type(spec).__name__ + (" (non-causal)" if getattr(spec, "non_causal", False) else "")
        for spec in layer_specs(group.kv_cache_spec)
    )
    return "+".join(kinds)


def _group(index: int, group: "KVCacheGroupSpec", *, reads_ahead: bool, context_ranks: int) -> Group:
    """`context_ranks` divide the tokens of a block among them (decode-context parallelism), if it is one of attention.

    Raises:
        ConfigError: recurrent state that vLLM keeps for running requests only.
    """
    spec = layer_specs(group.kv_cache_spec)[0]
    mode = getattr(spec, "mamba_cache_mode", None)
    if mode not in (None, "align"):
        raise ConfigError(
            field="mamba_cache_mode",
            value=mode,
            remedy='must be "align": vLLM chooses it where enable_prefix_caching is on',
        )
    window = getattr(spec, "sliding_window", None) if "Sliding" in type(spec).__name__ else None
    if window is not None:
        window += getattr(spec, "extra_retained_tokens", 0) - 1
    return Group(
        index=index,
        block_size=group.kv_cache_spec.block_size * (context_ranks if getattr(spec, "dcp_sharded", False) else 1),
        layer_names=tuple(group.layer_names),
        window=1 if mode else window,
        recurrent=mode is not None,
        reads_ahead=reads_ahead,
        chunk=getattr(spec, "attention_chunk_size", None) if "Chunked" in type(spec).__name__ else None,
    )


def _most_blocks(group: Group, spec: "KVCacheSpec", max_tokens: int, in_flight: int) -> int:
    """Most blocks of the group that a request has at a time: those that are looked at, and those that a step computes."""
    if group.recurrent:  # whatever the step's tokens: its begin and its end, and states within it
        return 2 + getattr(spec, "num_speculative_blocks", 0) + getattr(spec, "num_prefill_checkpoint_blocks", 0)
    back = group.chunk if group.chunk is not None else group.window
    if back is None:
        return -(-max_tokens // group.block_size)
    return -(-min(max_tokens, back + in_flight) // group.block_size) + 1


def plan_groups(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig") -> GroupPlan:
    """Check that the model and the parallel layout are supported.

    Raises:
        ConfigError: prefix caching is off, a group that vLLM does not reuse by prefix, or none that is stored, or a parallel
            mode that is not supported.
    """
    if not vllm_config.cache_config.enable_prefix_caching:
        raise ConfigError(
            field="enable_prefix_caching",
            value=False,
            remedy="a hit is a prefix that vLLM computes behind; switch it on. Where vLLM itself has switched it off, as for "
            "MLA on CPUs, it cannot do that, and its answers would be wrong: serve this model without kvledger",
        )
    numbered = [(i, g) for i, g in enumerate(kv_cache_config.kv_cache_groups) if not _is_left_out(g)]
    if not numbered or not all(_is_known(group.kv_cache_spec) for _, group in numbered):
        raise ConfigError(
            field="model",
            value=[_kind(group) for group in kv_cache_config.kv_cache_groups],
            remedy="kvledger stores KV cache groups that vLLM itself reuses by prefix "
            f"({', '.join(kind.__name__ for kind in _kinds())}); serve this model without it",
        )
    parallel = vllm_config.parallel_config
    check_launcher(parallel)
    ahead = tokens_ahead(vllm_config)
    drafting = drafting_groups(kv_cache_config) if ahead else frozenset()
    context_ranks = parallel.decode_context_parallel_size
    groups = tuple(
        _group(index, group, reads_ahead=index in drafting, context_ranks=context_ranks) for index, group in numbered
    )
    if all(group.chunk is not None for group in groups):
        raise ConfigError(
            field="model",
            value=[_kind(group) for _, group in numbered],
            remedy="a hit that ends with a chunk would need no block at all; serve this model without kvledger",
        )
    hash_block_size = kv_cache_config.hash_block_size or groups[0].block_size
    for group in groups:
        if group.block_size % hash_block_size:
            raise ConfigError(
                field="hash_block_size",
                value=hash_block_size,
                remedy=f"must divide the block size ({group.block_size})",
            )
    hit_unit = getattr(kv_cache_config, "cache_hit_alignment_tokens", None) or 0
    core_unit = hit_unit if hit_unit < max(group.block_size for group in groups) else 0
    longest, in_flight = vllm_config.model_config.max_model_len, vllm_config.max_in_flight_tokens
    specs = [layer_specs(group.kv_cache_spec)[0] for _, group in numbered]
    layers = {name for group in kv_cache_config.kv_cache_groups for name in group.layer_names}
    return GroupPlan(
        groups=groups,
        hash_block_size=hash_block_size,
        num_blocks=kv_cache_config.num_blocks,
        num_ranks=num_ranks(parallel),
        replicas=replicas(parallel, getattr(kv_cache_config, "kv_tp_replicas", 1)),
        max_blocks_per_request=sum(_most_blocks(g, s, longest, in_flight) for g, s in zip(groups, specs, strict=True)),
        other_layers=frozenset(layers.difference(*(group.layer_names for group in groups))),
        ahead=ahead,
        core_unit=core_unit,
        tail_unit=core_unit if not ahead and _have_tails(groups) else 0,
    )


def _have_tails(groups: Sequence[Group]) -> bool:
    """Whether a request can go on within a block of each group: all are as long, and look at everything or at the last state."""
    return len({group.block_size for group in groups}) == 1 and all(g.recurrent or not g.slides for g in groups)


def plan_nothing(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig") -> GroupPlan:
    """The plan of an engine that moves no KV, whatever its model is."""
    return GroupPlan(
        groups=(),
        hash_block_size=1,
        num_blocks=kv_cache_config.num_blocks,
        num_ranks=num_ranks(vllm_config.parallel_config),
        max_blocks_per_request=0,
        other_layers=frozenset(name for group in kv_cache_config.kv_cache_groups for name in group.layer_names),
    )

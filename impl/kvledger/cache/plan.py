"""Reads vLLM's configuration into a `GroupPlan`. An engine that has no such plan serves without the store."""

from typing import TYPE_CHECKING

from kvledger.cache.drafts import drafting_groups, hashes_what_drafts_read
from kvledger.cache.groups import Group, GroupPlan
from kvledger.cache.ranks import check_launcher, num_ranks
from kvledger.cache.replicas import replicas_of_all, replicas_of_group
from kvledger.errors import UnsupportedError
from kvledger.vllm_glue.compat import CacheGroup, block_bytes, cache_groups, hashed_ahead

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig


def _group(index: int, group: CacheGroup, *, reads_ahead: bool, context_ranks: int, replicas: int) -> Group:
    """`context_ranks` divide the tokens of an attention block among them (decode-context parallelism)."""
    if group.state_mode not in (None, "align"):
        remedy = (
            "vLLM keeps recurrent states at the ends of blocks only with prefix caching; pass --enable-prefix-caching"
        )
        raise UnsupportedError(field="mamba_cache_mode", value=group.state_mode, remedy=remedy)
    return Group(
        index=index,
        block_size=group.block_size * (context_ranks if group.dcp_sharded else 1),
        layer_names=group.layer_names,
        window=1 if group.state_mode else group.window,
        recurrent=group.state_mode is not None,
        reads_ahead=reads_ahead,
        chunk=group.chunk,
        replicas=replicas,
        only_last_window=group.only_last_window,
    )


def _most_blocks(group: Group, extra_states: int, max_tokens: int, in_flight: int) -> int:
    """Most blocks of the group that a request has at a time: those that are looked at, and those that a step computes."""
    if group.recurrent:  # whatever the step's tokens: its begin and its end, and states within it
        return 2 + extra_states
    back = group.chunk if group.chunk is not None else group.window
    if back is None:
        return -(-max_tokens // group.block_size)
    return -(-min(max_tokens, back + in_flight) // group.block_size) + 1


def check_configuration(vllm_config: "VllmConfig") -> None:
    """The checks of `plan_groups` that need no KV cache. Raises UnsupportedError."""
    if not vllm_config.cache_config.enable_prefix_caching:
        _check_without_local_cache(vllm_config)
    check_launcher(vllm_config.parallel_config)


def _check_without_local_cache(vllm_config: "VllmConfig") -> None:
    """No hit is safe where vLLM would switch prefix caching off by itself. The configuration does not say who has done so."""
    model = vllm_config.model_config
    if model.pooler_config is not None and not model.is_prefix_caching_supported:
        remedy = "this pooling needs the output of every token, but a hit skips tokens"
    elif not vllm_config.scheduler_config.enable_chunked_prefill:
        # A prefill after a hit is a later chunk. vLLM switches both features off where it cannot compute such a chunk.
        remedy = (
            "chunked prefill is off, too, so answers after a loaded prefix may be wrong. If you have switched both off, "
            "switch one on. vLLM itself switches both off for some models, such as those with non-causal attention"
        )
    elif backends := _not_invariant_after_hits(vllm_config):
        remedy = (
            f"with {' and '.join(backends)}, a hit would change the answers of VLLM_BATCH_INVARIANT; "
            "choose another --attention-backend"
        )
    else:
        return
    raise UnsupportedError(field="enable_prefix_caching", value=False, remedy=remedy)


def _not_invariant_after_hits(vllm_config: "VllmConfig") -> list[str]:
    """The attention backends for which vLLM switches prefix caching off. Only a rank knows the layers' backends."""
    from vllm import envs

    if not envs.VLLM_BATCH_INVARIANT:
        return []
    layers = vllm_config.compilation_config.static_forward_context.values()
    backends = {layer.attn_backend.get_name() for layer in layers if hasattr(layer, "attn_backend")}
    return sorted(backends & {"FLASHINFER", "TRITON_MLA"})


def plan_groups(vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig") -> GroupPlan:
    """Check that the model and the parallel layout are supported.

    Raises:
        UnsupportedError: an engine that cannot compute after a loaded prefix, a group that vLLM does not reuse by prefix, or none
            that is stored, or a parallel mode that is not supported.
    """
    if getattr(kv_cache_config, "hisparse_host_num_blocks", None) is not None:
        raise UnsupportedError("attention_config", "HiSparse", "vLLM moves this KV without telling the connector")
    theirs = cache_groups(kv_cache_config)
    numbered = [(i, g) for i, g in enumerate(theirs) if g.stored]
    if not numbered or not all(group.known for _, group in numbered):
        raise UnsupportedError(
            field="model",
            value=[group.kind for group in theirs],
            remedy="kvledger stores KV cache groups that vLLM itself reuses by prefix "
            "(full attention, MLA, sliding windows, chunks, recurrent state), and this model has others, or none",
        )
    check_configuration(vllm_config)
    parallel = vllm_config.parallel_config
    ahead = vllm_config.num_prefill_lookahead_tokens
    drafting = drafting_groups(theirs) if ahead > hashed_ahead(vllm_config) else frozenset()
    context_ranks = parallel.decode_context_parallel_size
    replicas = replicas_of_all(vllm_config, kv_cache_config, theirs)
    groups = tuple(
        _group(
            index,
            group,
            reads_ahead=index in drafting,
            context_ranks=context_ranks,
            replicas=max(replicas, replicas_of_group(vllm_config, kv_cache_config, group)),
        )
        for index, group in numbered
    )
    if all(group.chunk is not None or group.only_last_window for group in groups):
        raise UnsupportedError(
            field="model",
            value=[group.kind for _, group in numbered],
            remedy="a hit that ends with a chunk would need no block at all",
        )
    hash_block_size = kv_cache_config.hash_block_size or groups[0].block_size
    for group in groups:
        if group.block_size % hash_block_size:
            raise UnsupportedError(
                field="hash_block_size",
                value=hash_block_size,
                remedy=f"must divide the block size ({group.block_size})",
            )
    hit_unit = kv_cache_config.cache_hit_alignment_tokens or 0
    core_unit = hit_unit if hit_unit < max(group.block_size for group in groups) else 0
    longest, in_flight = vllm_config.model_config.max_model_len, vllm_config.max_in_flight_tokens
    layers = {name for group in kv_cache_config.kv_cache_groups for name in group.layer_names}
    return GroupPlan(
        groups=groups,
        hash_block_size=hash_block_size,
        num_blocks=kv_cache_config.num_blocks,
        num_ranks=num_ranks(parallel),
        shard_bytes=block_bytes(kv_cache_config),
        replicas=replicas,
        max_blocks_per_request=sum(_most_blocks(g, theirs[g.index].extra_states, longest, in_flight) for g in groups),
        other_layers=frozenset(layers.difference(*(group.layer_names for group in groups))),
        other_groups=len(theirs) - len(groups),
        replay_tokens=max(group.replay_tokens for group in theirs),
        ahead=ahead,
        has_draft=vllm_config.speculative_config is not None,
        last_chunk=2 if any(group.aligns_chunks for group in theirs) else 0,
        mixes_drafts=bool(drafting) and not hashes_what_drafts_read(vllm_config),
        core_unit=core_unit,
        tail_unit=core_unit if any(group.recurrent for group in groups) else 0,
        states={name: parts for _, group in numbered for name, parts in group.states.items()},
    )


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

"""What differs between releases of vLLM, translated into kvledger's own types.

No other module asks for a version or tries several names. Each function says which release changed what. `interface.py`
checks at start that the names exist.
"""

import dataclasses
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from packaging.version import InvalidVersion, Version

from kvledger.settings.releases import unusable_vllm

if TYPE_CHECKING:
    import torch
    from vllm.config import VllmConfig
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request

_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1"
_NEEDED_FROM = {
    "0.33": {_CONNECTOR: "unregister_kv_caches restore_kv_caches"},
    "0.34": {
        _CONNECTOR: "kv_cache_access",
        "vllm.config.kv_transfer:KVCacheAccess": "REGISTERS IN_PROCESS",
        "vllm.config:VllmConfig": "num_hash_lookahead_tokens",
        "vllm.distributed.kv_events:BlockStored": "lookahead_token_ids",
        "vllm.v1.core.block_pool:BlockPool": "num_hash_lookahead_tokens generate_event_extra_keys/5 get_lookahead_token_ids/3",
    },
    "0.35": {
        "vllm.v1.core.kv_cache_manager:KVCacheManager": "coordinator",
        "vllm.v1.core.kv_cache_coordinator:KVCacheCoordinator": "single_type_managers",
        "vllm.v1.core.single_type_kv_cache_manager:SlidingWindowManager": "remove_skipped_blocks/3",
    },
    "0.36": {
        "vllm.config:CacheConfig": "sliding_window_cache_dtype",
        "vllm.v1.kv_cache_interface:KVCacheConfig": "global_kv_cache_groups pipeline_stages",
        "vllm.v1.kv_cache_interface:KVCacheStage": "bytes_per_block",
        "vllm.v1.request:Request": "has_failed_kv_load",
    },
}


def newer_names(version: str) -> list[tuple[str, str]]:
    """What this release must have beside `interface.NEEDED`. Else a renamed hook would look like an older release."""
    try:
        release = Version(version)
    except InvalidVersion:  # a build from source
        return []
    return [pair for first, names in _NEEDED_FROM.items() if release >= Version(first) for pair in names.items()]


# -- cache groups ----------------------------------------------------------

KINDS = {
    # Up to 0.34, the class of a layer's spec says what the layer looks back at.
    "FullAttentionSpec": "all",
    "MLAAttentionSpec": "all",
    "HiddenStateCacheSpec": "all",
    "SinkFullAttentionSpec": "all",
    "SlidingWindowSpec": "window",
    "SlidingWindowMLASpec": "window",
    "ChunkedLocalAttentionSpec": "chunk",
    "MambaSpec": "state",
    # From 0.35 on, the group's manager says so.
    "FullAttentionManager of AttentionSpec": "all",
    "FullAttentionManager of MLAAttentionSpec": "all",
    "FullAttentionManager of SelfAddressedMLASpec": "all",
    "FullAttentionManager of HiddenStateCacheSpec": "all",
    "FullAttentionManager of NVFP4AttentionSpec": "all",
    "FullAttentionManager of SdsaCoreSpec": "all",
    "FullAttentionManager of SdsaIndexerSpec": "all",
    "SinkFullAttentionManager of AttentionSpec": "all",
    "SlidingWindowManager of AttentionSpec": "window",
    "SlidingWindowManager of MLAAttentionSpec": "window",
    "SlidingWindowManager of NVFP4AttentionSpec": "window",
    "DFlashSlidingWindowManager of AttentionSpec": "last window",
    "DFlashSlidingWindowManager of NVFP4AttentionSpec": "last window",
    "ChunkedLocalAttentionManager of AttentionSpec": "chunk",
    "ChunkedLocalAttentionManager of NVFP4AttentionSpec": "chunk",
    "MambaManager of MambaSpec": "state",
}
"""The kinds whose content depends on the tokens alone. A subclass is another kind: R-SWA derives from full attention."""


StateParts = tuple[tuple[int, "torch.dtype"], ...]
"""The parts of a recurrent state, as they follow each other in a page: how many numbers each has, and their type."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LayerKind:
    """What a layer's spec says about the bytes that each tensor parallel rank holds."""

    max_shards: int | None = None
    """The ranks hold at most so many different parts, such as 1 with MLA. None: vLLM does not say."""
    is_one_kv_head: bool = False
    """Whether a rank holds the keys and values of one ordinary attention head."""
    head_size: int = 0
    is_nvfp4: bool = False
    is_bytes: bool = False
    """Whether the spec has a type of one byte. Such a cache is quantized, in a format that the spec need not name."""
    kernel_tokens: int = 0
    """The tokens of a block that the layer's kernel takes at a time."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CacheGroup:
    """One of vLLM's cache groups. The fields behind `known` have a meaning only if the kind is known."""

    kind: str
    layer_names: tuple[str, ...]
    stored: bool
    """False if vLLM rebuilds the content, so that no connector saves it."""
    replay_tokens: int = 0
    """vLLM rebuilds the content by running so many tokens at the end of a hit through the model again."""
    layer_kinds: tuple[LayerKind, ...] = ()
    names_every_kind: bool = False
    """Whether `layer_kinds` covers all layers of the group, in every process of the engine (from 0.35 on)."""
    known: bool = False
    block_size: int = 0
    dcp_sharded: bool = False
    window: int | None = None
    only_last_window: bool = False
    """Whether only the window at the end of a request is ever read, as by a DFlash or DSpark draft model."""
    chunk: int | None = None
    state_mode: str | None = None
    """Recurrent state only: "align" if vLLM caches the states at the ends of blocks."""
    extra_states: int = 0
    aligns_chunks: bool = False
    heads: int = 0
    latent: bool = False
    has_draft: bool = False
    facts: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """For the namespace. They are those of the first layer, because older schedulers know no other layer."""
    states: Mapping[str, "StateParts"] = dataclasses.field(default_factory=dict)
    """Recurrent state only: what the page of each layer in this process holds."""

    @property
    def layers_known_everywhere(self) -> tuple[LayerKind, ...]:
        """The kinds that keys may depend on. Up to 0.34 a rank knows more of them than the scheduler."""
        return self.layer_kinds if self.names_every_kind else self.layer_kinds[:1]

    @property
    def has_nvfp4(self) -> bool:
        return any(layer.is_nvfp4 for layer in self.layers_known_everywhere)


def cache_groups(kv_cache_config: "KVCacheConfig") -> list[CacheGroup]:
    """All groups, in vLLM's order. Raises ConfigError if this release describes them in a new way."""
    import vllm

    try:
        return [
            _managed(group, _distinct_specs(kv_cache_config, index))
            if hasattr(group, "manager_config")
            else _specified(group)
            for index, group in enumerate(kv_cache_config.kv_cache_groups)
        ]
    except (AttributeError, KeyError) as error:
        raise unusable_vllm(vllm.__version__, f"a cache group lacks a field ({error})") from error


def block_bytes(kv_cache_config: "KVCacheConfig") -> int:
    """Bytes of one block of the first rank's pool. If vLLM does not say, each group's first layer gives the size."""
    if tensors := kv_cache_config.kv_cache_tensors:
        return int(max(tensor.size for tensor in tensors) // kv_cache_config.num_blocks)
    if stages := getattr(kv_cache_config, "pipeline_stages", ()):  # from 0.36 on, the scheduler gets no tensors
        return int(stages[0].bytes_per_block)
    sizes = []
    for index, group in enumerate(kv_cache_config.kv_cache_groups):
        spec = _distinct_specs(kv_cache_config, index)[0] if hasattr(group, "manager_config") else group.kv_cache_spec
        sizes.append(spec.page_size_bytes * len(group.layer_names))
    return int(max(sizes))


def layer_sizes_differ(kv_cache_config: "KVCacheConfig") -> bool:
    """Whether some layers have larger caches than others. The scheduler and the ranks must get the same answer.

    From 0.36 on, the scheduler gets no tensors, but every process gets the specs of all layers.
    """
    if groups := getattr(kv_cache_config, "global_kv_cache_groups", ()):
        sizes = {spec.page_size_bytes for group in groups for spec in group.kv_cache_specs.values()}
    else:
        sizes = {tensor.layer_stride for tensor in kv_cache_config.kv_cache_tensors}
    return len(sizes) > 1


def has_byte_cache(kv_cache_config: "KVCacheConfig") -> bool:
    """Whether some attention layer may have a type of one byte. The scheduler and the ranks must get the same answer.

    Up to 0.34 the scheduler sees only a group's first layer. A second kind of cache then shows by its size.
    """
    groups = [group for group in cache_groups(kv_cache_config) if group.stored]
    if any(layer.is_bytes for group in groups for layer in group.layers_known_everywhere):
        return True
    return not all(group.names_every_kind for group in groups) and layer_sizes_differ(kv_cache_config)


def _distinct_specs(kv_cache_config: "KVCacheConfig", index: int) -> list[Any]:
    """The different specs of a group's layers, on all pipeline stages. 0.36 moved them out of the group."""
    group = kv_cache_config.kv_cache_groups[index]
    if hasattr(group, "distinct_specs"):
        return list(group.distinct_specs)
    of_all_stages = kv_cache_config.global_kv_cache_groups or kv_cache_config.kv_cache_groups
    return list(dict.fromkeys(of_all_stages[index].kv_cache_specs.values()))


def layer_specs(kv_cache_config: "KVCacheConfig") -> dict[str, Any]:
    """The spec of each layer of a rank."""
    return {name: spec for group in kv_cache_config.kv_cache_groups for name, spec in _specs_by_layer(group).items()}


def _specs_by_layer(group: Any) -> dict[str, Any]:
    if hasattr(group, "manager_config"):  # from 0.35 on
        return dict(group.kv_cache_specs)
    whole = group.kv_cache_spec
    return dict(whole.kv_cache_specs) if _is_mixed(whole) else dict.fromkeys(group.layer_names, whole)


def _is_mixed(spec: Any) -> bool:
    return type(spec).__name__ == "UniformTypeKVCacheSpecs"


def _specified(group: Any) -> CacheGroup:
    """Up to 0.34."""
    whole = group.kv_cache_spec
    by_layer = _specs_by_layer(group)
    specs = list(by_layer.values()) if _is_mixed(whole) else [whole]
    kinds = [_name(type(spec)) + (" (non-causal)" if _fields(spec).get("non_causal") else "") for spec in specs]
    found = _translated(group, kinds, specs[0], _fields(specs[0]), cacheable=whole.prefix_cacheable)
    return dataclasses.replace(
        found,
        has_draft=group.is_eagle_group,
        replay_tokens=whole.prefix_replay_tokens,
        layer_kinds=tuple(map(_layer_kind, specs)),
        states=_states(by_layer) if found.state_mode else {},
    )


def _managed(group: Any, specs: list[Any]) -> CacheGroup:
    """From 0.35 on."""
    kinds = [f"{_name(group.manager_cls)} of {_name(type(spec))}" for spec in specs]
    values = _fields(specs[0]) | _fields(group.manager_config.params)
    values |= {"block_size": group.block_size, "dcp_sharded": group.dcp_sharded}
    if KINDS.get(kinds[0]) == "state":
        values["mamba_cache_mode"] = "align" if values["enable_prefix_caching"] else "none"
    found = _translated(group, kinds, specs[0], values, cacheable=group.prefix_cacheable)
    return dataclasses.replace(
        found,
        replay_tokens=group.prefix_replay_tokens,
        layer_kinds=tuple(map(_layer_kind, specs)),
        names_every_kind=True,
        states=_states(group.kv_cache_specs) if found.state_mode else {},
    )


def _states(specs: Mapping[str, Any]) -> dict[str, StateParts]:
    return {name: tuple(zip(map(math.prod, spec.shapes), spec.dtypes, strict=False)) for name, spec in specs.items()}


def _layer_kind(spec: Any) -> LayerKind:
    """A recurrent state says `num_heads = 1`, and an indexer `num_kv_heads = 1`. Neither is one of the model's KV heads."""
    values = _fields(spec)
    if values.get("tp_replicated"):
        return LayerKind(max_shards=1)
    is_latent = any("MLA" in kind.__name__ for kind in type(spec).__mro__)
    has_keys_and_values = bool(values.get("head_size_v")) and values.get("tokens_per_state") == 1 and not is_latent
    return LayerKind(
        max_shards=values.get("max_tp_shards"),
        is_one_kv_head=has_keys_and_values and values.get("num_kv_heads") == 1,
        head_size=values.get("head_size", 0),
        is_nvfp4="kv_quant_mode" in values and values["kv_quant_mode"].is_nvfp4,
        is_bytes="dtype" in values and values["dtype"].itemsize == 1,
        kernel_tokens=_kernel_tokens(spec),
    )


def _kernel_tokens(spec: Any) -> int:
    """A spec announces kernel blocks of up to n tokens as the alignment `MultipleOf(n)`. Other alignments count bytes."""
    largest = getattr(getattr(spec, "block_stride_alignment", None), "base", spec.block_size)
    return math.gcd(largest, spec.block_size)


def _translated(group: Any, kinds: list[str], spec: Any, values: dict[str, Any], *, cacheable: bool) -> CacheGroup:
    """No field of a known kind has a default here: a window that is missed would pass as full attention."""
    stored = cacheable and group.enable_kv_transfer
    found = CacheGroup(kind="+".join(dict.fromkeys(kinds)), layer_names=tuple(group.layer_names), stored=stored)
    back = KINDS.get(kinds[0])
    if back is None or any(KINDS.get(kind) != back for kind in kinds):
        return found
    state, has_window = back == "state", back in ("window", "last window")
    return dataclasses.replace(
        found,
        known=True,
        block_size=values["block_size"],
        dcp_sharded=values["dcp_sharded"],
        window=values["sliding_window"] + values["extra_retained_tokens"] - 1 if has_window else None,
        only_last_window=back == "last window",
        chunk=values["attention_chunk_size"] if back == "chunk" else None,
        state_mode=values["mamba_cache_mode"] if state else None,
        extra_states=values["num_speculative_blocks"] + values["num_prefill_checkpoint_blocks"] if state else 0,
        aligns_chunks=values.get("prefill_chunk_alignment", 1) > 1,  # only newer releases have this
        heads=spec.num_heads,
        latent=not state and values["max_tp_shards"] == 1,
        facts={"kind": kinds[0]} | {name: str(value) for name, value in values.items()},
    )


def _name(kind: type) -> str:
    """A plugin's class is another kind, even if it has the name of a class of vLLM."""
    return kind.__name__ if kind.__module__.startswith("vllm.") else f"{kind.__module__}.{kind.__name__}"


def _fields(value: Any) -> dict[str, Any]:
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


# -- draft models ----------------------------------------------------------


def draft_has_kv(vllm_config: "VllmConfig") -> bool:
    """Whether a draft model may have KV of its own. From 0.35 on vLLM does not say, so every separate model counts."""
    speculative = vllm_config.speculative_config
    if speculative is None:
        return False
    if hasattr(speculative, "uses_draft_kv_cache"):
        return bool(speculative.uses_draft_kv_cache())
    draft = speculative.draft_model_config
    return draft is not None and draft is not speculative.target_model_config


def hashed_ahead(vllm_config: "VllmConfig") -> int:
    """How many tokens behind a block vLLM's own hash covers for a draft model (from 0.34 on)."""
    return int(getattr(vllm_config, "num_hash_lookahead_tokens", 0))


_NEWER_FACTS = (
    ("attention_config", "indexer_logits_dtype", "auto"),  # 0.34
    ("speculative_config", "custom_method", None),
    ("speculative_config", "speculator_options", None),
    ("speculative_config", "draft_decode_context_parallel_size", 1),
    ("speculative_config", "prefill_context_kv_only", False),  # 0.35
    ("lora_config", "enable_embedding_modules", False),
    ("cache_config", "sliding_window_cache_dtype", None),  # 0.36
)
"""Settings that change the KV and that 0.32 does not have: section, name and usual value."""


def newer_facts(vllm_config: "VllmConfig") -> dict[str, str]:
    """Those of the newer settings that have an unusual value."""
    return {
        name: str(value)
        for section, name, usual in _NEWER_FACTS
        if (value := getattr(getattr(vllm_config, section), name, None)) not in (None, usual)
    }


# -- the scheduler ---------------------------------------------------------


def skips_hits(request: "Request") -> bool:
    """Whether vLLM takes no hit of a connector for this request. 0.34 renamed the field.

    From 0.36 on, this also holds after a load of the request has failed (contract R-25).
    """
    if hasattr(request, "skip_reading_external_kv"):
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def collects_stats(manager: "KVCacheManager") -> bool:
    """0.35 renamed the field."""
    return bool(manager.collect_stats if hasattr(manager, "collect_stats") else manager.log_stats)


def event_fields(pool: "BlockPool", request: "Request", starts: range) -> dict[str, Any]:
    """The fields of `BlockStored` that a router needs beside the tokens, to compute the hashes of the blocks at `starts`."""
    from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys, to_event_extra_keys

    keys_of, fields = generate_block_hash_extra_keys, {}
    if getattr(pool, "num_hash_lookahead_tokens", 0):  # from 0.34 on
        keys_of = pool.generate_event_extra_keys
        fields["lookahead_token_ids"] = [pool.get_lookahead_token_ids(request, at + starts.step) for at in starts]
    plain = keys_of(request, starts.start, starts.stop, 0)[0] is None
    keys = [None if plain else keys_of(request, at, at + starts.step, 0)[0] for at in starts]
    return fields | {"extra_keys": to_event_extra_keys(keys)}


# -- the ranks -------------------------------------------------------------


def tells_of_sleep() -> bool:
    """Whether vLLM tells connectors when the KV cache's memory goes and comes back (from 0.33 on)."""
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

    return hasattr(KVConnectorBase_V1, "unregister_kv_caches")


def cache_access(*, registers: bool) -> Any:
    """The answer to `kv_cache_access`, which vLLM asks from 0.34 on."""
    from vllm.config.kv_transfer import KVCacheAccess

    return KVCacheAccess.REGISTERS if registers else KVCacheAccess.IN_PROCESS

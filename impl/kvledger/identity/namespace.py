"""The namespace fingerprint: everything that decides what the bytes under a key mean.

Only the ranks read the model's files and configuration (`engine_facts`), because a build may edit any part of that
configuration. The scheduler takes these facts from them. Each process adds the shape of the cache by itself, and the scheduler
compares the results. Two engines with any difference in the fingerprint never see each other's objects.
`docs/reference/sharing.md` says which fact stands for what.
"""

import copy
import json
import logging
import os
import platform
from typing import TYPE_CHECKING, Any

import torch

from kvledger.cache.groups import GroupPlan
from kvledger.cache.kernel_blocks import kernel_block_facts, ordered_groups
from kvledger.cache.layout_choice import renamed_layouts
from kvledger.identity import hash_seed
from kvledger.identity.choices import chosen_facts
from kvledger.identity.formats import fp8_of_other_caches, has_bf16_kv, page_formats
from kvledger.identity.model import model_facts
from kvledger.keys import CHECKED, COMPRESSED, ENCRYPTED, PACKED, UNCHECKED, Heads, KeySpace, fingerprint, tenant_tag
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage
from kvledger.vllm_glue.compat import cache_groups, draft_has_kv, newer_facts

if TYPE_CHECKING:
    from vllm.config import LoadConfig, VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

logger = logging.getLogger(__name__)

_OF_ONE_RANK = ("num_kv_heads", "page_size_padded")
"""Fields of a spec that the tensor parallel size decides."""
_OF_ONE_STAGE = ("num_kv_heads", "page_size_padded", "head_size", "head_size_v")
"""Fields that may differ between the first layers of two stages. The model's configuration is among the facts, too."""
_OF_ONE_LAUNCH = ("peer_group_store", "peer_group_thp_dir")
"""Paths in `engram_config`, which vLLM wants to be new at each launch. Its other fields stay facts, for stored keys have them."""


def _cache(
    vllm_config: "VllmConfig",
    kv_cache_config: "KVCacheConfig",
    plan: GroupPlan,
    heads: Heads | None,
    of_engine: dict[str, Any],
) -> dict[str, Any]:
    """How the cache stores numbers: the resolved spec and layout, and the formats of its pages."""
    specs = [cache_groups(kv_cache_config)[group.index].facts for group in plan.groups]
    stages = vllm_config.parallel_config.pipeline_parallel_size
    left_out = _OF_ONE_STAGE if stages > 1 else _OF_ONE_RANK if heads is not None else ()
    specs = [{name: value for name, value in spec.items() if name not in left_out} for spec in specs]
    formats, layout = of_engine["formats"], str(kv_cache_config.kv_cache_layout)
    return {
        "specs": specs,
        "layout": of_engine["renamed_layouts"].get(layout, layout),
        "skipped_layers": of_engine["skipped_layers"],
        "runtime_scales": False,  # no supported vLLM has them; without this fact every namespace would change
        **formats,
        "fp8": formats["fp8"] or fp8_of_other_caches(kv_cache_config),
    }


def _has_weights_of_peers() -> bool:
    """An engine that elastic expert parallelism adds copies the weights of a running engine, whatever they are by then."""
    return os.environ.get("VLLM_ELASTIC_EP_SCALE_UP_LAUNCH", "0") != "0"


def _load_config(vllm_config: "VllmConfig") -> "LoadConfig":
    """The ranks of an added engine set the load format to "dummy", so the scheduler does the same."""
    load = copy.copy(vllm_config.load_config)
    if _has_weights_of_peers():
        load.load_format = "dummy"
    return load


def _layers(vllm_config: "VllmConfig", plan: GroupPlan) -> list[Any]:
    """The layers of each group; with pipeline parallelism a rank sees only its own, so how vLLM divides them."""
    stages = vllm_config.parallel_config.pipeline_parallel_size
    if stages == 1:
        return [group.layer_names for group in plan.groups]
    return [len(plan.groups), stages, os.environ.get("VLLM_PP_LAYER_PARTITION", "")]


def _tensor_parallel(vllm_config: "VllmConfig") -> Any:
    """Over how many ranks a block's heads are divided, and its tokens, where they are, too."""
    parallel = vllm_config.parallel_config
    ranks, context_ranks = parallel.tensor_parallel_size, parallel.decode_context_parallel_size
    if context_ranks == 1:
        return ranks
    return [ranks, parallel.prefill_context_parallel_size, context_ranks, parallel.cp_kv_cache_interleave_size]


def _heads(heads: Heads, settings: Settings) -> str:
    """In which order an object has heads and layers: the order of both is the same with one head."""
    by_layer = heads.total > 1 and settings.objects_by_layer
    return f"any, {heads.total} heads" + (" in each layer" if by_layer else "")


def _machine(vllm_config: "VllmConfig") -> dict[str, Any]:
    """What platform and kernels make of the cache's bytes beyond spec and layout.

    Elsewhere than on ROCm vLLM's own backends keep what the fact `cache` says, so that choosing one explicitly changes
    nothing. On ROCm they pack keys in ways of their own.
    """
    from vllm.platforms import current_platform

    facts: dict[str, Any] = {"platform": str(current_platform.device_name)}
    if vllm_config.device_config.device_type == "cpu":  # the CPU kernels pack keys by instruction set
        facts |= {"machine": platform.machine(), "amx": torch.cpu._is_amx_tile_supported()}  # noqa: SLF001 - as vLLM
    backend = getattr(vllm_config.attention_config.backend, "name", "")
    if current_platform.is_rocm():
        facts |= {"backend": backend, "environment": {n: v for n, v in os.environ.items() if "VLLM_ROCM" in n}}
    elif backend == "CUSTOM":
        facts["backend"] = str(vllm_config.attention_config.backend.get_path())
    return facts


def _draft(vllm_config: "VllmConfig", settings: Settings) -> dict[str, Any]:
    """The draft model, where it has KV of its own beside the served model's; nothing for n-grams and the like."""
    if not draft_has_kv(vllm_config):
        return {}
    speculative = vllm_config.speculative_config
    load = speculative.draft_load_config or _load_config(vllm_config)
    return {
        "method": str(speculative.method),
        "parallel": bool(speculative.parallel_drafting),
        "model": model_facts(speculative.draft_model_config, load, settings),
    }


def _adapters(vllm_config: "VllmConfig") -> dict[str, Any]:
    """How every adapter is applied, where that is not the default; which one it is, is in the names of its blocks."""
    lora = vllm_config.lora_config
    if lora is None:
        return {}
    defaults = {
        "lora_dtype": vllm_config.model_config.dtype,
        "target_modules": None,
        "enable_mixed_moe_lora_format": False,
    }
    values = {name: getattr(lora, name) for name in defaults}
    return {name: str(value) for name, value in values.items() if value not in (defaults[name], "auto")}


def _text_of(section: Any) -> str:
    """The text of a part of the configuration, without what changes at each launch."""
    if str(section) == object.__repr__(section):  # a plugin's `additional_config`, whose text is only its address
        return f"{type(section).__qualname__} {section.compute_hash()}"
    paths = [name for name in _OF_ONE_LAUNCH if getattr(section, name, None)]
    if paths:
        section = copy.copy(section)
        vars(section).update(dict.fromkeys(paths))
    return str(section)


def _others(vllm_config: "VllmConfig") -> dict[str, str]:
    """Parts of vLLM that change a forward pass where they are on, what platform plugins are told, and the user's choices."""
    names = ("engram_config", "diffusion_config", "additional_config")
    facts = {name: _text_of(value) for name in names if (value := getattr(vllm_config, name))}
    facts |= newer_facts(vllm_config) | chosen_facts(vllm_config)
    return facts | ({"weights_of_peers": vllm_config.instance_id} if _has_weights_of_peers() else {})


def engine_facts(vllm_config: "VllmConfig", settings: Settings) -> dict[str, Any]:
    """The facts that a rank finds in its configuration, its files and its device, after it has built the model (contract G27).

    Raises:
        UnsupportedError: see `model_facts`.
    """
    return model_facts(vllm_config.model_config, _load_config(vllm_config), settings) | {
        "cache": {
            "formats": page_formats(vllm_config),
            "renamed_layouts": renamed_layouts(vllm_config),
            "skipped_layers": sorted(map(str, vllm_config.cache_config.kv_cache_dtype_skip_layers)),
        },
        "machine": _machine(vllm_config),
        "draft": _draft(vllm_config, settings),
        "adapters": _adapters(vllm_config),
        "others": _others(vllm_config),
    }


def namespace_facts(
    vllm_config: "VllmConfig",
    kv_cache_config: "KVCacheConfig",
    plan: GroupPlan,
    settings: Settings,
    heads: Heads | None = None,
    *,
    of_ranks: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """The facts behind the fingerprint, by name. `of_ranks` has the `engine_facts`, or else this process finds them.

    Raises:
        UnsupportedError: see `model_facts`.
    """
    of_engine = of_ranks or engine_facts(vllm_config, settings)
    kernel_blocks = kernel_block_facts(ordered_groups(kv_cache_config, heads, settings))
    return (
        of_engine
        | {
            "cache": _cache(vllm_config, kv_cache_config, plan, heads, of_engine["cache"]) | kernel_blocks,
            "layers": _layers(vllm_config, plan),
            "blocks": [plan.hash_block_size, str(vllm_config.cache_config.prefix_caching_hash_algo)],
            "tp": _tensor_parallel(vllm_config) if heads is None else _heads(heads, settings),
        }
        | ({"integrity": "crc32c"} if settings.integrity == "crc32c" else {})
        | ({} if settings.store_copies_once else {"copies": "none"})
    )


def build_keys(
    vllm_config: "VllmConfig",
    kv_cache_config: "KVCacheConfig",
    plan: GroupPlan,
    storage: Storage,
    heads: Heads | None = None,
    *,
    of_ranks: dict[str, Any] | None = None,
    secrets: tuple[Secret, ...] = (),
) -> KeySpace:
    """The key space of this engine. Logs a digest per fact, so that engines that should share can be compared.

    See `namespace_facts` for `of_ranks`.
    """
    settings = storage.settings
    of_engine = of_ranks or engine_facts(vllm_config, settings)
    facts = namespace_facts(vllm_config, kv_cache_config, plan, settings, heads, of_ranks=of_engine)
    namespace = fingerprint(facts)
    digests = " ".join(f"{name}={fingerprint({name: value})[:8]}" for name, value in facts.items() if value)
    function = str(vllm_config.cache_config.prefix_caching_hash_algo)
    logger.log(
        logging.WARNING if hash_seed.is_random(function, os.environ) else logging.INFO,
        "kvledger: namespace %s of %s; block hashes: %s",
        namespace,
        digests,
        hash_seed.describe(function, os.environ),
    )
    logger.debug("kvledger: facts of namespace %s: %s", namespace, json.dumps(facts, default=str))
    group = plan.groups[0].index if len(plan.groups) == 1 else None
    written, *others = _formats(storage, is_bf16=has_bf16_kv(vllm_config, of_engine["cache"]["formats"]))
    return KeySpace(
        namespace=namespace,
        cache_prefix=settings.cache_prefix,
        tenant=tenant_tag(settings.tenant_id),
        group=group,
        heads=heads,
        replicas=plan.group_replicas,
        format=written,
        also_reads=tuple(others),
        reads_old=settings.read_format_1 or settings.integrity == "off",  # such an engine stored format 1 before
        reads_tenantless=settings.read_tenantless,
        secrets=secrets,
        store_secrets=storage.store_secrets,
    )


def _formats(storage: Storage, *, is_bf16: bool) -> list[int]:
    """The format that the engine writes, and then the formats with smaller objects that it also reads."""
    settings = storage.settings
    if settings.secret_file is not None:
        return [ENCRYPTED]
    if settings.integrity == "off":
        return [UNCHECKED]
    if settings.transfer_mode == "direct" and not storage.disk_dir:  # also after an upgrade of the store
        return [CHECKED]
    of_zstd = [COMPRESSED] if settings.compression == "zstd" else []
    if not is_bf16:
        return [CHECKED, *of_zstd]
    return [CHECKED, PACKED] if settings.compression == "off" else [PACKED, *of_zstd]

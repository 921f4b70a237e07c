"""Whether engines of other tensor parallel sizes read this one's objects, decided at the start.

An object holds one rank's heads in known places (`worker/memory/head_layouts.py`), and its key says which of how many shards it
is. So an engine writes as many objects as it has ranks. An engine with another number of ranks reads the heads that it needs,
from one object or from several (`Heads.pieces`).

No process sees every obstacle. A pipeline stage may know only its own layers, and only a rank's tensors show the heads of each
layer. So each process decides for itself, and the engine shares only if all of them do (`Sides`).
"""

import logging
from typing import TYPE_CHECKING

from kvledger.cache.drafts import heads_differ
from kvledger.cache.groups import GroupPlan
from kvledger.cache.ranks import stage_ranks
from kvledger.errors import ConfigError
from kvledger.keys import Heads
from kvledger.settings.config import Settings
from kvledger.vllm_glue.compat import CacheGroup, cache_groups, layer_sizes_differ

logger = logging.getLogger(__name__)

HEAD_MAJOR = ("LBHNC", "BLHNC")
"""Layouts of vLLM's in which a block keeps each head in one piece, and a layer's heads side by side."""

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig


def share_heads(
    plan: GroupPlan, vllm_config: "VllmConfig", kv_cache_config: "KVCacheConfig", settings: Settings
) -> tuple[GroupPlan, Heads | None]:
    """How objects are shared with engines of other tensor parallel sizes, and the plan with the shards that such keys have.

    None: they are not. With `share_tp: on`, the refusal names the reason.

    Raises:
        ConfigError: `share_tp` asks for what is not possible.
    """
    tp = vllm_config.parallel_config.tensor_parallel_size
    groups = [group for group in cache_groups(kv_cache_config) if group.stored]
    if settings.share_tp == "off":
        return plan, None
    latent = all(group.latent for group in groups)
    ranks = stage_ranks(vllm_config.parallel_config)
    if latent and plan.replicas == ranks and not heads_differ(vllm_config):
        return plan, Heads(1, 1)  # MLA: every rank holds all of it
    total = vllm_config.model_config.get_total_num_kv_heads()
    shards = min(tp, total)
    obstacle = _obstacle(vllm_config, kv_cache_config, settings, groups, total)
    if not obstacle and any(group.replicas % (ranks // shards) for group in plan.groups):
        # With as many ranks as heads, a recurrent state passes here. Its shape is in the namespace, so no other size reads it.
        obstacle = (
            "ranks with the same KV head do not count as replicas in every cache group (recurrent state, layers with more "
            "heads, or store_copies_once: false)"
        )
    if not obstacle:
        return plan.with_replicas(ranks // shards), Heads(total, shards)
    give_up_sharing(settings, obstacle)
    return plan, None


def give_up_sharing(settings: Settings, obstacle: str) -> None:
    """Log why this engine shares only with engines of its own size. Raises ConfigError with `share_tp: on`."""
    if settings.share_tp == "on":
        raise ConfigError(field="share_tp", value="on", remedy=f"{obstacle}; set share_tp to auto or off")
    logger.debug("kvledger: other tensor parallel sizes cannot share this engine's KV: %s", obstacle)


def _obstacle(
    vllm_config: "VllmConfig",
    kv_cache_config: "KVCacheConfig",
    settings: Settings,
    groups: list[CacheGroup],
    total: int,
) -> str:
    """Why engines of other tensor parallel sizes cannot read these objects; empty if they can."""
    tp = vllm_config.parallel_config.tensor_parallel_size
    if settings.secret_file is not None:
        return "an object that is encrypted with secret_file can only be read as a whole"
    if any(group.has_nvfp4 for group in groups):
        return "an NVFP4 page keeps its keys, values and scales apart, so no part of it is one head"
    if heads_differ(vllm_config):
        return "the draft model has other KV heads than the served one"
    if vllm_config.parallel_config.decode_context_parallel_size > 1:
        return "ranks with the same heads hold different tokens (decode_context_parallel_size)"
    layout = kv_cache_config.kv_cache_layout
    if total > 1 and settings.objects_by_layer and layout not in HEAD_MAJOR:
        return f"the KV cache has the layout {layout}, in which only transfer_mode staged can separate the heads"
    if settings.integrity == "crc32c":
        return "integrity crc32c keeps the namespace of earlier releases, in which a checksum covers a whole object"
    if not total or max(tp, total) % min(tp, total) or any(group.heads != max(1, total // tp) for group in groups):
        return f"not every cache group has the model's {total} KV heads, divided among ranks"
    if layer_sizes_differ(kv_cache_config):
        return "layers have caches of different sizes"
    return ""

"""Draft models that read ahead (EAGLE, MTP and the like): what they cache of a token depends on the next ones, too.

So what a block holds of them depends on tokens behind it, of which its hash says nothing. The local prefix cache drops the last
block of each hit for that. kvledger makes these tokens part of the block's name, and nothing has to be dropped.
From vLLM 0.34 on, vLLM's own hash covers these tokens, and kvledger adds nothing. vLLM knows there that DFlash and DSpark
read no such token. Their names still have the next token, because stored objects have those names.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvledger.vllm_glue.compat import CacheGroup, draft_has_kv

if TYPE_CHECKING:
    from vllm.config import VllmConfig


def drafting_groups(groups: Sequence[CacheGroup]) -> frozenset[int]:
    """Cache groups with layers of the draft model, as vLLM marks them; where it cannot tell, all, which is what it does.

    It marks no group without layers on this rank. With pipeline parallelism the draft's may be on another one.
    """
    marked = frozenset(i for i, group in enumerate(groups) if group.has_draft)
    elsewhere = frozenset(i for i, group in enumerate(groups) if not group.layer_names)
    return marked | elsewhere if marked else frozenset(range(len(groups)))


def hashes_what_drafts_read(vllm_config: "VllmConfig") -> bool:
    """Whether blocks with the same hash of vLLM also have the same KV of the draft model."""
    may_keep_old_hashes = hasattr(vllm_config.speculative_config, "disable_lookahead_block_hashes")  # 0.33 and 0.34
    return hasattr(vllm_config, "num_hash_lookahead_tokens") and not may_keep_old_hashes


def heads_differ(vllm_config: "VllmConfig") -> bool:
    """Whether a draft model caches other KV heads than the served model: ranks do not divide them alike."""
    if not draft_has_kv(vllm_config):
        return False
    target, draft = vllm_config.model_config, vllm_config.speculative_config.draft_model_config
    if target.use_mla or draft.use_mla:
        return bool(target.use_mla != draft.use_mla)
    return bool(target.get_total_num_kv_heads() != draft.get_total_num_kv_heads())

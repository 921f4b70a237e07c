"""Which engines share objects with those of other tensor parallel sizes."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm.v1.kv_cache_interface import KVQuantMode

from kvledger.cache.shared_heads import share_heads
from kvledger.keys import Heads
from kvledger.settings.loading import load_settings
from kvledger_conformance.engine.compat import make_group
from tests.support.plans import full, make_plan
from tests.support.releases import cache_of
from tests.unit.refusals import refuses


def shared(
    tp: int,
    total: int,
    *,
    draft: int | None = None,
    mla: bool = False,
    divided: int = 1,
    layout: str = "LBNHC",
    quantized: KVQuantMode = KVQuantMode.NONE,
    **extra: Any,
) -> Heads | None:
    """How a model with so many KV heads is shared, with a draft model in its cache group if that has any; `divided`: among
    how many ranks both kinds of context parallelism divide the tokens."""

    def model(heads: int, latent: bool) -> Any:
        return SimpleNamespace(use_mla=latent, get_total_num_kv_heads=lambda: heads)

    speculative = SimpleNamespace(uses_draft_kv_cache=lambda: True, draft_model_config=model(draft or 0, latent=False))
    config: Any = SimpleNamespace(
        parallel_config=SimpleNamespace(
            tensor_parallel_size=tp, decode_context_parallel_size=divided, prefill_context_parallel_size=divided
        ),
        model_config=model(total, mla),
        cache_config=SimpleNamespace(),
        speculative_config=speculative if draft else None,
    )
    heads = {"num_kv_heads": max(1, total // tp), "max_tp_shards": 1 if mla else None}
    group = make_group(
        ["layer"], None, block_size=4, head_size=8, dtype=torch.float32, kv_quant_mode=quantized, **heads
    )
    cache = cache_of(group)
    cache.kv_cache_layout = layout
    plan = replace(make_plan(replace(full(), replicas=max(1, tp // total))), num_ranks=tp)
    settings = load_settings({"master_server_address": "h:1", "protocol": "tcp", **extra}, {})
    return share_heads(plan, config, cache, settings)[1]


def test_ranks_that_divide_the_tokens_of_mla_share_with_nobody_else():
    """One tensor parallel rank holds all heads, and still not all of a block."""
    assert shared(1, 1, mla=True) == Heads(1, 1)
    assert shared(1, 1, mla=True, divided=2) is None


def test_a_draft_model_with_as_many_heads_is_shared_with_the_rest():
    assert shared(4, 2, draft=2) == shared(4, 2) == Heads(2, 2)


@pytest.mark.parametrize("model", [{"tp": 4, "total": 2, "draft": 4}, {"tp": 1, "total": 1, "draft": 8, "mla": True}])
def test_a_draft_model_with_other_heads_is_not(model):
    """Four ranks have one head of either model each, but those that have the same of one differ in the other."""
    assert shared(**model) is None
    with refuses("share_tp", "on", naming="draft"):
        shared(**model, share_tp="on")


def test_direct_transfers_are_shared_where_a_block_has_each_head_in_one_piece():
    assert [shared(2, 4, transfer_mode="direct", layout=name) for name in ("LBHNC", "BLHNC")] == 2 * [Heads(4, 2)]
    assert shared(2, 4, transfer_mode="direct", layout="LBNHC") is None
    assert shared(2, 1, transfer_mode="direct", layout="LBNHC") == Heads(1, 1)
    with refuses("share_tp", "on", naming="LBNHC"):
        shared(2, 4, transfer_mode="direct", layout="LBNHC", share_tp="on")


def test_nvfp4_is_not_shared_although_its_spec_has_a_slot_for_each_head():
    """As in the SDSA layers of Nemotron Shortcut."""
    assert shared(2, 4, quantized=KVQuantMode.FP8_PER_TENSOR) == Heads(4, 2)
    assert shared(2, 4, quantized=KVQuantMode.NVFP4) is None
    with refuses("share_tp", "on", naming="NVFP4"):
        shared(2, 4, quantized=KVQuantMode.NVFP4, share_tp="on")

"""Engines whose kernels split a block differently never have the same keys."""

import pytest
import torch
from vllm.v1.attention.backend import MultipleOf

from kvledger.cache.kernel_blocks import check_kernel_blocks, kernel_block_facts, ordered_groups
from kvledger.keys import Heads
from kvledger.settings.config import Settings
from tests.support.releases import Layer, cache_of, group_of, since
from tests.unit.refusals import refuses

pytestmark = pytest.mark.vllm_contract

BLOCKS, TOKENS = 3, 192


def groups(*largest, layout="LBHNC", heads=None, settings=None, **cell):
    """One group. Each of its layers announces kernel blocks of up to so many tokens, or None."""
    cell = {"num_kv_heads": 2} | cell
    layers = {
        f"layer{i}": Layer(block_size=TOKENS).make(block_stride_alignment=tokens and MultipleOf(tokens), **cell)
        for i, tokens in enumerate(largest)
    }
    cache = cache_of(group_of(layers))
    cache.kv_cache_layout = layout
    return ordered_groups(cache, heads, Settings(**settings or {}))


def check(found, kernel_tokens):
    check_kernel_blocks(found, {"layer0": torch.empty(BLOCKS * TOKENS // kernel_tokens, 2, kernel_tokens, 8)}, BLOCKS)


@pytest.mark.parametrize("largest", [[None], [64], [64, None], [64, 1024]], ids=str)
def test_the_first_layer_names_the_size_as_in_0_4_0(largest):
    assert kernel_block_facts(groups(*largest)) == {}


@since(35)
def test_a_later_layer_that_splits_the_group_further_is_a_fact():
    assert kernel_block_facts(groups(None, 64)) == {"kernel_blocks": [[0, 64]]}
    check(groups(None, 64), 64)


@pytest.mark.parametrize(("largest", "real"), [(None, TOKENS), (64, 64), (1024, 64), (64, TOKENS)])
def test_a_split_that_the_spec_announces_is_accepted(largest, real):
    check(groups(largest), real)


@pytest.mark.parametrize("largest", [None, 64])
@pytest.mark.parametrize("shared", [{}, {"heads": Heads(2, 1), "settings": {"transfer_mode": "direct"}}])
def test_another_split_is_refused(largest, shared):
    with refuses("kv_caches['layer0']", "kernel blocks of 32 tokens"):
        check(groups(largest, **shared), 32)


@pytest.mark.parametrize(
    "engine", [{"layout": "LBNHC"}, {"heads": Heads(2, 1)}, {"num_kv_heads": 1}, {"max_tp_shards": 1}], ids=str
)
def test_any_split_is_accepted_if_it_changes_no_object(engine):
    check(groups(None, **engine), 32)

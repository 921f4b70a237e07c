"""vLLM's own copy of a block, tried at start."""

import pytest
import torch

from kvledger.cache.block_copy import check_block_copy
from tests.support.releases import since, until
from tests.unit.refusals import refuses

BLOCKS, LAYERS, PAGE = 5, 2, 64


def overlaid(*pages: int) -> dict[str, torch.Tensor]:
    """Two layers of each cache group in one allocation: those of a number lie on one another, with so many bytes of a block."""
    memory = torch.randint(256, (LAYERS, BLOCKS, PAGE), dtype=torch.uint8)
    return {
        f"layers.{layer * len(pages) + group}.attn": memory[layer, :, :page]
        for layer in range(LAYERS)
        for group, page in enumerate(pages)
    }


@until(33)
def test_a_vllm_that_copies_a_part_of_a_block_is_refused():
    with refuses("prefix_match_unit", naming="layers.1.attn"):
        check_block_copy(overlaid(16, PAGE), BLOCKS)


@pytest.mark.parametrize("pages", [(PAGE, 16), (PAGE, PAGE), pytest.param((16, PAGE), marks=since(34))])
def test_one_that_copies_all_of_it_is_not(pages):
    caches = overlaid(*pages)
    others = {name: cache[3:].clone() for name, cache in caches.items()}
    check_block_copy(caches, BLOCKS)
    assert all(torch.equal(cache[3:], others[name]) for name, cache in caches.items())

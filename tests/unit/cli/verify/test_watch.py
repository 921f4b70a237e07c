"""A rank finds the blocks of a layer in each form of view that vLLM binds, also in those that only GPUs have."""

from types import SimpleNamespace

import pytest
import torch

from kvledger.cli.verify import watch
from kvledger.cli.verify.stopping import NotChecked

BLOCKS, LAYERS, TOKENS, WIDTH = 6, 3, 8, 4


def whole(pages):
    return pages


def in_kernel_blocks(pages):
    return pages.view(2 * BLOCKS, 1, TOKENS // 2, WIDTH)


def across_other_layers(pages):
    """The kernel blocks of a packed cache: between two blocks, the view spans the pages of the other layers."""
    rows = (BLOCKS - 1) * 2 * LAYERS + 2
    return pages.as_strided((rows, 1, TOKENS // 2, WIDTH), (TOKENS // 2 * WIDTH, *pages.stride()[1:]))


def as_states(pages):
    return pages[:, 0, :3], pages[:, 0, 3:]


def views_of(bound, of_runner):
    config = SimpleNamespace(static_forward_context={"layer": SimpleNamespace(kv_cache=bound)})
    worker = SimpleNamespace(
        vllm_config=SimpleNamespace(compilation_config=config), model_runner=SimpleNamespace(kv_caches=of_runner)
    )
    return watch.layer_views(worker, "layer", BLOCKS)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn])
@pytest.mark.parametrize(
    ("bind", "packed"), [(whole, True), (in_kernel_blocks, False), (across_other_layers, True), (as_states, True)]
)
def test_each_byte_of_a_layer_changes_the_hash_of_its_block_and_no_other_byte_does(bind, packed, dtype, monkeypatch):
    monkeypatch.setattr(watch, "PIECE_BYTES", 4 * TOKENS * WIDTH)
    shape = (BLOCKS, LAYERS) if packed else (LAYERS, BLOCKS)
    memory = torch.zeros((*shape, 1, TOKENS, WIDTH), dtype=dtype)
    layers = memory.unbind(1 if packed else 0)
    views, block_ids = views_of(bind(layers[1]), layers), [5, 1, 4, 2, 0]
    before = watch.hash_blocks(views, block_ids)

    for number, pages in enumerate(layers):
        page = pages[4, 0].view(torch.uint8).view(-1)
        for place in range(len(page)):
            page[place] = 1
            after = watch.hash_blocks(views, block_ids)
            page[place] = 0
            changed = [block for block, old, new in zip(block_ids, before, after, strict=True) if old != new]
            assert changed == ([4] if number == 1 else [])


@pytest.mark.parametrize("bound", [(), torch.tensor([]), torch.zeros(BLOCKS + 1, TOKENS)])
def test_a_layer_whose_blocks_cannot_be_found_is_not_checked(bound):
    with pytest.raises(NotChecked, match="the layer layer has tensors"):
        views_of(bound, [])

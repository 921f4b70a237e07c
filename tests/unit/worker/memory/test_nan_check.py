"""The check finds what PyTorch calls NaN, in the chosen layer and nowhere else."""

import numpy as np
import pytest
import torch

from kvledger.cache.floats import Floats
from kvledger.worker.memory.head_layouts import HeadsByLayer, HeadsFirst
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.nan_check import NanCheck


def blocks_with_nan(caches, floats, arrange=CacheLayout):
    blocks = len(next(iter(caches.values())))
    layout = arrange(CacheLayout.from_tensors(caches, blocks).layers)
    rows = torch.full((blocks, layout.object_bytes + 16), 0xFF, dtype=torch.uint8)  # a trailer can hold any bits
    layout.gather(range(blocks), rows[:, : layout.object_bytes])
    return NanCheck.of(layout, floats).rows_with_nan(rows.numpy())


def where(is_nan):
    return is_nan.flatten(1).any(dim=1).nonzero().flatten().tolist()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float8_e4m3fn], ids=str)
def test_each_bit_pattern_is_judged_as_pytorch_does(dtype):
    bits = np.arange(1 << 16).astype(f"u{dtype.itemsize}")
    if dtype is torch.float32:
        bits = np.concatenate([bits << 16, bits << 16 | 1])
    with_others = np.stack([bits, 0 * bits, 0 * bits], axis=1)
    cache = torch.from_numpy(with_others.view(np.uint8)).view(dtype)
    cache[:, 2] = -1.0
    assert blocks_with_nan({"only": cache}, {"only": Floats(dtype)}) == where(cache.float().isnan())


def test_e5m2_read_as_e4m3_has_no_false_nan():
    cache = torch.arange(256).to(torch.uint8)[:, None]
    found = blocks_with_nan({"only": cache}, {"only": Floats(torch.float8_e4m3fn)})
    assert cache[found].view(torch.float8_e5m2).float().isnan().all()
    assert torch.tensor(torch.nan).to(torch.float8_e5m2).view(torch.uint8).item() in found


@pytest.mark.parametrize(
    ("order", "kind"),
    [("LBHNC", HeadsByLayer)]
    + [(order, kind) for order in ("LBHNC", "LBNHC", "BLHNC", "LHBNC") for kind in (CacheLayout, HeadsFirst)],
)
def test_exactly_the_models_last_plain_layer_is_read(order, kind):
    """Each block has its NaN in another place. The group lists its layers in another order than the model."""
    sizes = {"L": 3, "H": 4, "N": 2, "C": 8, "B": 192}
    memory = torch.zeros([sizes[letter] for letter in order], dtype=torch.bfloat16)
    blocks = memory.permute([order.index(letter) for letter in "BLHNC"])
    blocks[torch.eye(len(blocks), dtype=torch.bool).view(blocks.shape)] = torch.nan
    caches = dict(zip(("packed", "last", "first"), blocks.unbind(1), strict=True))
    floats = dict.fromkeys(("first", "last", "of another group"), Floats(torch.bfloat16))
    arrange = kind if kind is CacheLayout else lambda layers: kind(layers, 2)
    assert blocks_with_nan(caches, floats, arrange) == where(caches["last"].isnan())


def test_of_a_state_only_the_recurrence_is_read():
    pages = torch.full((8, 8), -torch.inf).fill_diagonal_(torch.nan)
    found = blocks_with_nan({"state": pages.view(torch.int8)}, {"state": Floats(torch.float32, range(8, 24))})
    assert found == where(pages[:, 2:6].isnan())

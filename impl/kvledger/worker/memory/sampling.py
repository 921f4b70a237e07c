"""Reads a sample of one block's KV, for the comparison of ranks that count as copies (`cache/samples.py`)."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from kvledger.cache.samples import LayerSample
from kvledger.worker.memory.layout import LayerLayout

VALUES_PER_LAYER = 1024


def take_sample(layers: Sequence[LayerLayout], block_id: int) -> tuple[LayerSample, ...]:
    """Read the same places of this block on every rank. The step's forward must have run."""
    with torch.inference_mode():
        return tuple(LayerSample(layer.name, _values(layer.block(block_id))) for layer in layers)


def _values(block: torch.Tensor) -> NDArray[Any]:
    if block.element_size() == 1:  # not every device can index FP8
        block = block.view(torch.uint8)
    count = block.numel()
    places = np.random.default_rng(0).choice(count, min(count, VALUES_PER_LAYER), replace=False)
    chosen = block.flatten()[torch.from_numpy(np.sort(places)).to(block.device)].cpu()
    values: NDArray[Any] = (chosen.float() if chosen.is_floating_point() else chosen.view(torch.uint8)).numpy()
    return values

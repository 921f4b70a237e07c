"""Reads a sample of one block's KV, for the comparison of ranks that count as replicas (`cache/samples.py`)."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from kvledger.cache.samples import LayerSample
from kvledger.vllm_glue.compat import StateParts
from kvledger.worker.memory.layout import LayerLayout

VALUES_PER_LAYER = 1024


def take_sample(
    layers: Sequence[LayerLayout], block_id: int, states: Mapping[str, StateParts]
) -> tuple[LayerSample, ...]:
    """Read the same places of this block on every rank. The device must have ended its work on the block."""
    with torch.inference_mode():
        return tuple(
            LayerSample(layer.name, _values(part))
            for layer in layers
            for part in _parts(layer.block(block_id), states.get(layer.name))
        )


def since(before: Sequence[LayerSample], after: Sequence[LayerSample]) -> tuple[LayerSample, ...]:
    """The later sample, with a mark on each value that has changed. It has no layers if either sample has none."""
    return tuple(
        new._replace(written=_bits(new.values) != _bits(old.values)) for old, new in zip(before, after, strict=False)
    )


def _bits(values: NDArray[Any]) -> NDArray[Any]:
    """As a number, an untouched NaN would differ from itself."""
    return values.view(f"u{values.itemsize}")


def _parts(block: torch.Tensor, state: StateParts | None) -> Iterator[torch.Tensor]:
    """A state's parts in their own types. As bytes, two float32 states would differ by rounding alone."""
    if state is None:
        yield block
        return
    rest = block.flatten().view(torch.uint8)
    for count, dtype in state:
        size = count * dtype.itemsize
        yield rest[:size].view(dtype)
        rest = rest[size:]


def _values(block: torch.Tensor) -> NDArray[Any]:
    if block.element_size() == 1:  # not every device can index FP8
        block = block.view(torch.uint8)
    count = block.numel()
    places = np.random.default_rng(0).choice(count, min(count, VALUES_PER_LAYER), replace=False)
    chosen = block.flatten()[torch.from_numpy(np.sort(places)).to(block.device)].cpu()
    values: NDArray[Any] = (chosen.float() if chosen.is_floating_point() else chosen.view(torch.uint8)).numpy()
    return values

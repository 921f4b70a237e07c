"""Looks for NaN in the staged copies of a cache group's blocks.

A NaN in a token's activations reaches that token's KV in all later layers. So the check reads only the group's last layer
with plain floats. `vllm_glue/nan_outputs.py` finds such a NaN earlier, and in every format. This scan also finds a NaN that
is in the cache alone: after a stray write, in a state that no token has read yet, or if a later kernel has clamped it.
"""

from collections.abc import Mapping

import numpy as np
import torch
from numpy.typing import NDArray

from kvledger.cache.floats import Floats
from kvledger.worker.memory.layout import CacheLayout

_LARGEST = {torch.float32: 0x7F80_0000, torch.bfloat16: 0x7F80, torch.float16: 0x7C00, torch.float8_e4m3fn: 0x7E}
"""The bits of each type's largest value, which is infinity if the type has one. Any larger magnitude is a NaN."""


class NanCheck:
    """Thread-safe."""

    def __init__(self, layout: CacheLayout, layer: str, floats: Floats) -> None:
        self.layer = layer
        self._layout = layout
        self._floats = floats
        self._bytes = layout.bytes_of(layer)

    @classmethod
    def of(cls, layout: CacheLayout, floats: Mapping[str, Floats]) -> "NanCheck | None":
        """`floats` is in the model's order. None if it has no layer of this group."""
        names = {layer.name for layer in layout.layers}
        return next((cls(layout, name, floats[name]) for name in reversed(list(floats)) if name in names), None)

    def rows_with_nan(self, rows: NDArray[np.uint8]) -> list[int]:
        """Each row begins with the plain bytes of an object."""
        dtype, state = self._floats
        data = self._layout.layer_in(rows, self._bytes)
        if state is not None:
            data = data[..., state.start : state.stop]
        # NumPy lacks most of these types, and PyTorch would use the model's threads. As integers, a positive NaN is
        # above all other signed values, and a negative NaN is above all other unsigned values.
        size, largest = dtype.itemsize, _LARGEST[dtype]
        sign = 1 << (8 * size - 1)
        positive = data.view(f"i{size}").max(axis=(1, 2)) > largest
        negative = data.view(f"u{size}").max(axis=(1, 2)) > sign + largest
        found: list[int] = np.flatnonzero(positive | negative).tolist()
        return found

"""Samples of a block's KV, and whether the samples of two ranks are the same apart from rounding.

GPUs need not agree in the last bit, and a small difference in one layer grows in the next layers. So two values count as
different only if they are far apart, and two samples only if many of their values are.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

FAR_APART = 0.25
"""Two numbers differ if their distance is more than this part of the larger number, or of the layer's typical number."""
MOST_FAR_NUMBERS = 0.1
"""The share of numbers that may differ. Of two different heads about 0.85 do."""
MOST_FAR_BYTES = 0.5
"""The same for packed caches such as FP8, of which kvledger sees only bytes. Rounding changes the low byte of a wider number
entirely. Of two different heads 0.75 to 0.95 differ."""


class LayerSample(NamedTuple):
    """Values from all over one block of a layer, or one part of its state: float32 numbers, or the bytes of a packed cache."""

    name: str
    values: NDArray[Any]
    written: NDArray[np.bool_] | bool = True
    """Which values the step has changed. The others may be what an earlier user of the block has left there (contract G31)."""


class Sample(NamedTuple):
    """A rank's answer about one cache group. It has no layers if the step has computed nothing on this rank."""

    group: int
    rank: int
    layers: tuple[LayerSample, ...] = ()

    @property
    def is_blank(self) -> bool:
        """Whether all values are zero, as in a block that nobody has written."""
        return not any(layer.values.any() for layer in self.layers)

    @property
    def is_written(self) -> bool:
        """Whether the step has changed any value."""
        return any(np.any(layer.written) for layer in self.layers)

    def as_written(self) -> "Sample":
        """The sample of a block in which every value counts, because earlier steps have written the rest."""
        return self._replace(layers=tuple(layer._replace(written=True) for layer in self.layers))


def differing_layer(first: Sample, second: Sample) -> str | None:
    """The name of the first layer in which the two ranks hold different values; None if their KV is replicated."""
    if [layer.name for layer in first.layers] != [layer.name for layer in second.layers]:
        return "the list of layers"
    pairs = zip(first.layers, second.layers, strict=True)
    return next((one.name for one, other in pairs if _differ(one, other)), None)


def _differ(one: LayerSample, other: LayerSample) -> bool:
    first, second = one.values, other.values
    if first.shape != second.shape:
        return True
    used = (first != 0) | (second != 0)  # padding is equal on all ranks, and must not hide a difference
    used &= one.written | other.written
    if not used.any():
        return False
    if first.dtype == np.uint8:
        distances = np.abs(first[used].astype(np.int16) - second[used])
        return bool(np.mean(distances > 1) > MOST_FAR_BYTES)
    return bool(np.mean(_far_numbers(first[used], second[used])) > MOST_FAR_NUMBERS)


def _far_numbers(first: NDArray[Any], second: NDArray[Any]) -> NDArray[np.bool_]:
    first, second = (np.nan_to_num(values).astype(np.float64) for values in (first, second))
    sizes = np.maximum(np.abs(first), np.abs(second))
    far: NDArray[np.bool_] = np.abs(first - second) > FAR_APART * np.maximum(sizes, np.median(sizes))
    return far

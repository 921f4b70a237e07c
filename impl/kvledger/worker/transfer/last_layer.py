"""Looks for NaN in blocks that a save has not copied yet. It reads only the layer that the scan of the copies reads."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvledger.cache.floats import Floats
from kvledger.worker.memory.layout import WORDS, CacheLayout
from kvledger.worker.memory.nan_check import NanCheck
from kvledger.worker.memory.staging import Slot


@dataclass(frozen=True, slots=True)
class LastLayer:
    """The last layer with plain floats of one cache group."""

    layout: CacheLayout
    check: NanCheck

    @classmethod
    def of(cls, group: CacheLayout, name: str, floats: Mapping[str, Floats]) -> "LastLayer":
        layout = CacheLayout([layer for layer in group.layers if layer.name == name])
        return cls(layout, NanCheck(layout, name, floats[name]))

    def has_nan(self, block_ids: Sequence[int], scratch: Slot) -> bool:
        """Overwrites the slot."""
        size = self.layout.object_bytes
        # One layer may be copied in wider words than its group, and those must be aligned.
        memory = scratch.rows.view(-1)[-scratch.address % math.gcd(size, WORDS[0].itemsize) :]
        most = len(memory) // size
        for first in range(0, len(block_ids), most):
            some = block_ids[first : first + most]
            rows = memory[: len(some) * size].view(-1, size)  # gaps would cross the GPU's bus, too
            self.layout.gather(some, rows)
            if self.check.rows_with_nan(rows.numpy()):
                return True
        return False

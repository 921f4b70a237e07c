"""Objects are shrunk, so kvledger's limits in bytes must shrink by the same factor."""

import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any
from unittest import mock

import torch

from bench.gpu import PCIE_BYTES_PER_S
from kvledger.worker import side  # noqa: F401 - imports all modules of a rank
from kvledger.worker.memory.budget import Budget, beside_gpu
from kvledger.worker.memory.layout import CacheLayout

SIZES = {"DEVICE_BYTES", "PIECE_BYTES", "BATCH_BYTES", "COPY_BYTES", "BYTES_AT_ONCE"}
"""Constants of a rank."""
BYTE_S = 1 / 5e9 + 1 / PCIE_BYTES_PER_S
"""A loading thread decrypts and unpacks 5 GB/s, as in the passes of `compression` on a Zen 5. Then the bytes cross PCIe."""


def shrink(stack: ExitStack, factor: int, padding: float = 1.0) -> None:
    """Each batch gets as many objects as with real sizes, and takes about as long.

    `padding`: a row of the staging memory is so many times as large as its shrunk object.
    """
    modules = [module for name, module in sys.modules.items() if name.startswith("kvledger.worker.")]
    for module in modules:
        for name in SIZES & vars(module).keys():
            stack.enter_context(mock.patch.object(module, name, getattr(module, name) // factor))
    scatter = CacheLayout.scatter

    def smaller(*arguments: Any, **options: Any) -> Budget:
        real = beside_gpu(*arguments, **options)
        return Budget(
            int(padding * real.staging_bytes) // factor, real.batch_bytes // factor, real.tier_bytes // factor
        )

    def slower(layout: CacheLayout, block_ids: Sequence[int], rows: torch.Tensor) -> None:
        time.sleep(len(block_ids) * layout.object_bytes * factor * BYTE_S)
        scatter(layout, block_ids, rows)

    for module in modules:
        if hasattr(module, "beside_gpu"):
            stack.enter_context(mock.patch.object(module, "beside_gpu", smaller))
    stack.enter_context(mock.patch.object(CacheLayout, "scatter", slower))


def slow_saves(stack: ExitStack, factor: int) -> None:
    """A save's copy out of the KV cache takes as long as a load's copy into it."""
    staged = sys.modules["kvledger.worker.transfer.save.staged"]
    fill_rows = staged.fill_rows

    def slower(group: Any, block_ids: Sequence[int], *rest: Any) -> None:
        time.sleep(len(block_ids) * group.layout.object_bytes * factor * BYTE_S)
        fill_rows(group, block_ids, *rest)

    stack.enter_context(mock.patch.object(staged, "fill_rows", slower))

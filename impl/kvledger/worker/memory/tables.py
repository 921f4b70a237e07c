"""The KV cache as contiguous tables, which a load on a device may write by index in each of PyTorch's modes.

Any thread of the process may switch on `torch.use_deterministic_algorithms` at any moment. On CUDA, `index_copy_` and
`index_put_` then copy a target that is not contiguous, change the copy, and write all of it back. That would undo what a forward
pass writes meanwhile. They also multiply each value by one, which keeps the bits only of integers.

So a load's target is a contiguous table of integers, which spans all memory from a view's first word to its last. The load
names the lines of its own blocks, and the operator touches no other line. Those may belong to anybody, or have no memory.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray


class Tables(NamedTuple):
    """The arguments of `cross` for a load."""

    tables: list[torch.Tensor]
    columns: list[torch.Tensor]
    """For each table, its lines of one block in a row of objects. The last dimension is a line."""
    lines: torch.Tensor
    """For the lines of all columns in turn: their numbers in block 0, and below these the lines from block to block.

    They stay on the host, because vLLM's sleep may discard memory on the device.
    """


def tables_of(views: Sequence[torch.Tensor], columns: Sequence[torch.Tensor]) -> Tables:
    """Each view has a part of every block. Its column shows where that part lies in a row."""
    tables, by_line, lines = zip(*map(_table_of, views, columns), strict=True)
    return Tables(list(tables), list(by_line), torch.from_numpy(np.concatenate(lines, axis=1)))


def _table_of(view: torch.Tensor, column: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, NDArray[np.int64]]:
    if view.is_complex():
        view, column = view.view(torch.int64), column.view(torch.int64)
    outer, dense = view.dim(), 1
    while outer > 1 and (view.shape[outer - 1] == 1 or view.stride(outer - 1) == column.stride(outer - 1) == dense):
        outer -= 1
        dense *= view.shape[outer]
    strides = [stride if size > 1 else 0 for size, stride in zip(view.shape[:outer], view.stride(), strict=False)]
    line = math.gcd(dense, *strides)
    shape = (*view.shape[1:outer], dense // line)
    numbers = np.array(0, np.int64)
    for size, stride in zip(shape, (*strides[1:], line), strict=True):
        numbers = np.add.outer(numbers, np.arange(size) * (stride // line))
    step = strides[0] // line
    table = view.as_strided((int(numbers.max()) + (len(view) - 1) * step + 1, line), (line, 1))
    by_line = column.as_strided((1, *shape, line), (*column.stride()[:outer], line, 1))
    return table, by_line, np.stack([numbers.ravel(), np.full(numbers.size, step)])

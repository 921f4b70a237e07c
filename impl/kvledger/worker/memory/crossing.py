"""Copies blocks between a device and rows in host memory, through a small buffer on the device.

Called from Python, each operator and each view would drop and take the interpreter lock, some 45 times for 64 MiB. TorchScript
runs the same operators in one call without that lock. It compiles no kernel here. Without TorchScript the function runs as it is.

PyTorch warns that it does not support TorchScript on Python 3.14. What may break there is the reading of Python's source,
which ends in an error and so in the plain function. The nightly tests on that Python check that the script is still made.
"""

import functools
import logging
import warnings
from collections.abc import Callable

import torch

logger = logging.getLogger(__name__)


def cross(
    views: list[torch.Tensor],
    columns: list[torch.Tensor],
    lines: torch.Tensor | None,
    block_ids: list[int],
    rows: torch.Tensor,
    most: int,
) -> None:
    """Launch the copies, `most` rows at a time. The views and the rows have one type.

    Without `lines`, the blocks go to the rows. Each of the `views` has a part of every block. Its column is a view of any one
    row, and shows where that part lies in a row. With `lines`, the rows go to the blocks, and the first three arguments are
    `Tables`.

    A new operator needs the review in docs/internals/cuda.md.
    """
    pitch, width, device = rows.stride(0), rows.size(1), views[0].device
    # `torch.cuda.set_sync_debug_mode` may forbid a copy that blocks. CUDA has read pageable memory when the call returns.
    ids = torch.tensor(block_ids, dtype=torch.int64, device=rows.device).to(device, non_blocking=True)
    if lines is not None:
        lines = lines.to(device, non_blocking=True)
    # One buffer serves all pieces, because a stream runs its work in order.
    buffer = torch.empty([most * pitch], dtype=rows.dtype, device=device)
    for first in range(0, len(block_ids), most):
        count = min(most, len(block_ids) - first)
        # This includes the gaps between the rows. PyTorch would send rows with gaps through a second, pageable host buffer.
        size = (count - 1) * pitch + width
        on_host, index = rows[first].as_strided([size], [1]), ids[first : first + count]
        if lines is not None:
            index = torch.addcmul(lines[0], index[:, None], lines[1])
            buffer[:size].copy_(on_host, non_blocking=True)
        for number, view in enumerate(views):
            shape, strides = list(columns[number].size()), list(columns[number].stride())
            shape[0] = count
            strides[0] = pitch
            column = buffer.as_strided(shape, strides, columns[number].storage_offset())
            if lines is not None:
                own = columns[number].numel() // shape[-1]
                view.index_put_([index[:, :own].view(shape[:-1])], column)
                index = index[:, own:]
            else:
                torch.index_select(view, 0, index, out=column)
        if lines is None:
            on_host.copy_(buffer[:size], non_blocking=True)


@functools.cache
def cross_without_lock() -> Callable[..., None]:
    """`cross` as one call."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch advises `torch.compile`, whose code would hold the lock
            script = torch.jit.script(cross)
        optimized = torch.jit.optimized_execution
    except Exception as error:  # noqa: BLE001 - the other way is only slower
        logger.info("kvledger: copies take more interpreter time, because TorchScript fails here (%.200r)", error)
        return cross

    def run(*arguments: object) -> None:
        with optimized(False):  # the operators shall run exactly as they are written
            script(*arguments)

    return run

"""The device streams on which a rank copies blocks. Each copy borrows one.

PyTorch hands out the 32 streams of its pool in turn, so a stream from there may be one that vLLM computes on. Our copies would
then wait behind the forwards. So these streams come from the CUDA driver, and nobody else gets them.

A copy needs a buffer on the device, for which vLLM has reserved nothing. The number of streams bounds that memory, however many
threads the rank has. docs/internals/cuda.md has the calculation.
"""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from kvledger.runtime.clock import wait_running
from kvledger.worker.memory.gpudirect import DriverError, Gpu

logger = logging.getLogger(__name__)

MOST_STREAMS = 4
"""While the kernel of one copy runs, the other copies keep the bus busy in both directions."""
BUFFERS_BYTES = 128 << 20
"""For the buffers of all streams together, unless a single buffer is larger."""


def stream_count(buffer_bytes: int) -> int:
    """How many copies may run at once, if each needs a buffer of this size."""
    return max(1, min(MOST_STREAMS, BUFFERS_BYTES // buffer_bytes))


class CopyStreams:
    """Thread-safe. A copy waits at most `timeout_s` for a stream."""

    def __init__(self, device: torch.device, count: int, timeout_s: float) -> None:
        self._device = device
        self._timeout_s = timeout_s
        self._idle = _new_streams(device, count)
        self._available = threading.Semaphore(count)

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """The calling thread uses one of these streams within the block. Its work there must have ended by the block's end.

        Raises:
            TimeoutError: no stream has come free.
        """
        before = torch.get_device_module(self._device).current_stream(self._device)
        if not wait_running(lambda seconds: self._available.acquire(timeout=seconds), self._timeout_s):
            raise TimeoutError(
                f"the device has not finished earlier copies in {self._timeout_s:g} s (transfer_timeout_s); is it hung?"
            )
        stream = self._idle.pop()  # the last one: PyTorch keeps freed memory for each stream, and this one has some
        try:
            # vLLM patches `torch.cuda.set_stream`, and would take a stream that we set in its thread for its own choice.
            torch.accelerator.set_stream(stream)
            yield
        finally:
            self._idle.append(stream)
            self._available.release()
            torch.accelerator.set_stream(before)


def _new_streams(device: torch.device, count: int) -> list[Any]:
    if device.type != "cuda":
        return [torch.get_device_module(device).Stream(device) for _ in range(count)]
    try:
        gpu = Gpu(device.index)
        return [torch.cuda.ExternalStream(gpu.create_stream(), device) for _ in range(count)]
    except DriverError as error:  # as with AMD's GPUs
        logger.info("kvledger: copies use PyTorch's streams of high priority, because %s", error)
        # Each priority has its own pool, and vLLM's compute stream has the default priority.
        # This is only a fallback, because some models compute on streams of high priority, too.
        return [torch.cuda.Stream(device, priority=-1) for _ in range(count)]

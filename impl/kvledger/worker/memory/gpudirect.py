"""Makes what a network card wrote into GPU memory visible to kernels, before a direct load counts as done.

A finished RDMA read says that the card has sent its writes, not that the GPU sees them. Some devices order such writes
before later kernels by themselves. Other devices need a flush. PyTorch has no call for this, so we ask the CUDA driver.
"""

import ctypes
import logging
from collections.abc import Callable
from dataclasses import dataclass

import torch

from kvledger.errors import ConfigError, KvledgerError

logger = logging.getLogger(__name__)

DRIVER = "libcuda.so.1"

# Names and values of cuda.h.
CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_SUPPORTED = 116
CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS = 117
CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING = 118
CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED = 124
CU_FLUSH_GPU_DIRECT_RDMA_WRITES_OPTION_HOST = 1
CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX = 0
CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER = 100
CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER = 100
CU_STREAM_NON_BLOCKING = 1


class DriverError(KvledgerError):
    """A call to the CUDA driver failed. `code` is its CUresult, or None if the driver or the function is missing."""

    def __init__(self, function: str, code: int | None, cause: object = None) -> None:
        self.function = function
        self.code = code
        super().__init__(f"{function} failed ({cause or f'CUresult {code}'}); check the NVIDIA driver with nvidia-smi")


@dataclass(frozen=True, slots=True)
class Abilities:
    """What a device reports about GPUDirect RDMA."""

    rdma: bool
    dma_buf: bool
    can_flush: bool
    write_ordering: int
    """Who sees writes without a flush. 0: nobody, 100: this device, 200: all devices."""

    @property
    def ordered(self) -> bool:
        """Only a rank's own device reads the rank's KV cache, so other devices do not matter."""
        return self.write_ordering >= CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER


class Gpu:
    """The device with PyTorch's `index`, through the CUDA driver. Every method may raise DriverError."""

    def __init__(self, index: int, driver: str = DRIVER) -> None:
        try:
            self._driver = ctypes.CDLL(driver)
        except OSError as error:
            raise DriverError("dlopen", None, error) from error
        self._device, self._context = ctypes.c_int(), ctypes.c_void_p()
        self.call("cuInit", 0)
        self.call("cuDeviceGet", ctypes.byref(self._device), index)
        # PyTorch uses this context until the process ends, so it costs no memory and needs no release.
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(self._context), self._device)

    def call(self, function: str, *arguments: object) -> None:
        """Call a function of the driver. Other Python threads run meanwhile."""
        if not hasattr(self._driver, function):
            raise DriverError(function, None, "the driver is too old")
        if code := getattr(self._driver, function)(*arguments):
            raise DriverError(function, code)

    def abilities(self) -> Abilities:
        flushes = self._attribute(CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS)
        return Abilities(
            rdma=bool(self._attribute(CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_SUPPORTED)),
            dma_buf=bool(self._attribute(CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED)),
            can_flush=bool(flushes & CU_FLUSH_GPU_DIRECT_RDMA_WRITES_OPTION_HOST),
            write_ordering=self._attribute(CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING),
        )

    def _attribute(self, attribute: int) -> int:
        value = ctypes.c_int()
        self.call("cuDeviceGetAttribute", ctypes.byref(value), attribute, self._device)
        return value.value

    def create_stream(self) -> int:
        """The handle of a new stream, which does not wait for the default stream. It lasts until the process ends."""
        handle = ctypes.c_void_p()
        self.call("cuCtxSetCurrent", self._context)
        self.call("cuStreamCreate", ctypes.byref(handle), CU_STREAM_NON_BLOCKING)
        return handle.value or 0

    def flush(self) -> None:
        """Return when the device sees all finished GPUDirect writes."""
        # The flush acts on the thread's context, and a thread that has launched nothing may have no context.
        self.call("cuCtxSetCurrent", self._context)
        self.call(
            "cuFlushGPUDirectRDMAWrites",
            CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX,
            CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER,
        )


def no_flush() -> None:
    """The flush for memory whose writes are visible anyway."""


def choose_flush(device: torch.device, protocol: str, driver: str = DRIVER) -> Callable[[], None]:
    """What a direct load calls after each get. `device` is the device of the KV cache's tensors.

    Raises:
        ConfigError: the device neither orders GPUDirect writes nor flushes them, or the driver does not tell.
    """
    if device.type != "cuda":
        return no_flush
    if protocol == "tcp":  # Mooncake's last cudaMemcpy may return before its bytes have arrived
        # `torch.cuda.set_sync_debug_mode` can forbid a wait for a stream, but not one for an event.
        return lambda: torch.cuda.default_stream(device).record_event().synchronize()
    try:
        gpu = Gpu(device.index, driver)
        abilities = gpu.abilities()
        logger.info("GPUDirect on %s: %s", device, abilities)
        if abilities.ordered:
            return no_flush
        if abilities.can_flush:
            gpu.flush()  # a broken flush shall stop the start, and not fail every load
            return gpu.flush
        reason = "it neither orders nor flushes GPUDirect writes"
    except DriverError as error:
        reason = str(error)
    raise ConfigError(
        field="transfer_mode",
        value="direct",
        remedy=f"{device} might compute on KV that has not arrived: {reason}; set transfer_mode to 'staged'",
    )

"""The device's memory, for vLLM's measurements and its extensible KV cache."""

import ctypes
import mmap

import torch
from vllm.utils import extensible_tensor
from vllm.v1.worker import extensible_kv_cache, gpu_worker

TOTAL_BYTES = extensible_kv_cache.KV_CACHE_MARGIN_FLOOR_BYTES + (64 << 20)
_NO_ACCESS, _MAP_FIXED = 0, 0x10

_mmap = ctypes.CDLL(None, use_errno=True).mmap
_mmap.restype = ctypes.c_ssize_t
_mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]


def _map(address, size, access):
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | (_MAP_FIXED if address else 0)
    if (mapped := _mmap(address, size, access, flags, -1, 0)) == -1:
        raise OSError(ctypes.get_errno(), f"mmap of {size} bytes has failed")
    return mapped


class Driver:
    """CUDA's virtual memory. As on a GPU, an address without committed memory ends the process that touches it."""

    dlpack_device_type = 1  # the CPU
    used_bytes = 0

    def granularity(self, *_):
        return mmap.PAGESIZE

    def reserve(self, size):
        return _map(None, size, _NO_ACCESS)

    def create(self, size, *_):
        """The handle of an allocation is its size."""
        Driver.used_bytes += size
        return size

    def release(self, size):
        Driver.used_bytes -= size

    def map(self, address, size, _handle):
        _map(address, size, mmap.PROT_READ | mmap.PROT_WRITE)

    def unmap(self, address, size):
        _map(address, size, _NO_ACCESS)

    def _nothing(self, *_):
        pass

    ensure_context = set_access = free_reserved = uint8_tensor = _nothing


def _extensible_tensor(size, device, **options):
    return extensible_tensor.ExtensibleTensor(size, "cuda:0", **options)  # it refuses the device "cpu"


def emulate():
    torch.accelerator.get_memory_info = lambda *_: (TOTAL_BYTES - Driver.used_bytes, TOTAL_BYTES)
    torch.accelerator.memory_stats = lambda *_: {}
    for name in ("memory_reserved", "memory_allocated", "reset_peak_memory_stats"):
        setattr(torch.accelerator, name, lambda *_: 0)
    torch.cuda.set_per_process_memory_fraction = lambda *_: None
    extensible_tensor.get_vmm_driver = Driver
    extensible_tensor._MIN_GRANULARITY = mmap.PAGESIZE
    extensible_kv_cache.ExtensibleTensor = _extensible_tensor
    gpu_worker.vmm_unavailable_reason = lambda *_: None

"""Keeps Mooncake's CUDA calls on the rank's own GPU.

Mooncake's wheels for CUDA ask `cudaPointerGetAttributes` about every address that they move, also about host memory. They do so
in their own threads, which have chosen no device. CUDA then takes GPU 0, and may open a context of about 0.5 GB there, although
vLLM has filled that GPU. Mooncake has no setting for this, and CUDA has no default device for a whole process.

So Mooncake's library calls a small wrapper instead. The wrapper selects the rank's GPU if the calling thread has no context yet,
and then calls the real function. The answers stay the same, also for other users of Mooncake in this process.
"""

import ctypes
import logging
import sys

from kvledger.mooncake.host.installed import NON_CUDA, has_wheel
from kvledger.mooncake.linked_calls import address_of, call_pointer
from kvledger.runtime.compiled import Compiled

logger = logging.getLogger(__name__)

FUNCTION = "cudaPointerGetAttributes"

# A callback in Python would deadlock, because Mooncake holds the interpreter lock while it waits for its threads.
_WRAPPER = """
define i32 @on_own_gpu(ptr %attributes, ptr %address) {{
  %place = alloca ptr
  store ptr null, ptr %place
  call i32 inttoptr (i64 {get_context} to ptr)(ptr %place)
  %context = load ptr, ptr %place
  %has_none = icmp eq ptr %context, null
  br i1 %has_none, label %choose, label %ask
choose:
  call i32 inttoptr (i64 {set_device} to ptr)(i32 {device})
  br label %ask
ask:
  %status = call i32 inttoptr (i64 {function} to ptr)(ptr %attributes, ptr %address)
  ret i32 %status
}}
"""

_handled: set[str] = set()
"""The libraries that have a wrapper, or cannot get one. A process has one rank, so the first GPU stays."""


def keep_on_this_gpu(native_class: type) -> None:
    """From now on, the library of this class uses the GPU of the calling thread. A failure is only logged.

    Nothing happens if that thread has no CUDA context, as in the scheduler's process, or if Mooncake is built without CUDA.
    """
    path = getattr(sys.modules.get(native_class.__module__), "__file__", None)
    if path is None or path in _handled:
        return
    try:
        library = ctypes.CDLL(path)
    except OSError:  # the class is written in Python
        return
    device = _device_of_this_thread(library)
    if device is None:
        return
    _handled.add(path)
    try:
        _wrap(library, path, device)
    except Exception as error:  # noqa: BLE001 - the transfers work without the wrapper
        other_wheel = f", or install {NON_CUDA}" if has_wheel(NON_CUDA) else ""
        logger.warning(
            "kvledger: Mooncake may take about 0.5 GB of GPU 0 for this rank, because its CUDA calls cannot be kept on "
            "GPU %d (%.200r); lower --gpu-memory-utilization%s",
            device, error, other_wheel,
        )  # fmt: skip


def _device_of_this_thread(library: ctypes.CDLL) -> int | None:
    """Neither call opens a context."""
    if not hasattr(library, FUNCTION) or not hasattr(library, "cuCtxGetCurrent"):
        return None
    context, device = ctypes.c_void_p(), ctypes.c_int()
    if library.cuCtxGetCurrent(ctypes.byref(context)) or not context.value:
        return None
    return None if library.cudaGetDevice(ctypes.byref(device)) else device.value


def _wrap(library: ctypes.CDLL, path: str, device: int) -> None:
    if device == 0:  # CUDA's default is right
        return
    pointer = call_pointer(library, path, FUNCTION)
    if pointer.value != address_of(library, FUNCTION):  # this also proves that the right pointer was found
        raise LookupError(f"another library has replaced {FUNCTION}")
    source = _WRAPPER.format(
        get_context=address_of(library, "cuCtxGetCurrent"),
        set_device=address_of(library, "cudaSetDevice"),
        function=pointer.value,
        device=device,
    )
    wrapper = Compiled(source, "on_own_gpu", 2)
    # Mooncake's threads may still run while Python frees its modules, so the code must never be freed.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(wrapper))
    pointer.value = wrapper.address

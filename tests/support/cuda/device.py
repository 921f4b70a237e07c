"""The import of this module gives the process two simulated CUDA devices. As a pytest plugin, it fails a test that has a race.

Tensors are plain tensors on "cuda:0" or "cuda:1", in every thread. An operator goes to the current stream (streams.py), and
later runs as PyTorch's kernel for CPU. Where CUDA's operator does something else, such as in deterministic mode, this device
does that, too. A test also fails if a rank launches an operator that nobody has compared (reviewed.py).

Mooncake reaches the same memory through runtime.c.
"""

import contextlib
import ctypes
import functools
import itertools
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import library
from torch.utils._pytree import tree_leaves, tree_map

from tests.support.cuda.build import RUNTIME, TENSORS
from tests.support.cuda.reviewed import REVIEWED
from tests.support.cuda.streams import (
    STREAMS,
    SWITCHES,
    Access,
    Bytes,
    Event,
    Stream,
    called,
    caller,
    check,
    take_races,
)

DEVICES = 2
POOL_STREAMS = 32
COUNTS: Counter[str] = Counter()
"""Launches by operator."""
pageable_bytes = ctypes.c_long()
"""Of the copies that should not block, but whose host memory is not page-locked."""
_unreviewed: list[str] = []

aten = torch.ops.aten
_runtime, _tensors = ctypes.CDLL(RUNTIME, ctypes.RTLD_GLOBAL), ctypes.PyDLL(TENSORS)
_runtime.simulated_device_of.argtypes = [ctypes.c_void_p]
_distance = ctypes.c_long.in_dll(_runtime, "simulated_distance")
calls_without_device = ctypes.c_long.in_dll(_runtime, "simulated_calls_without_device")
bytes_in_use, most_bytes_in_use, _allocations_left = (
    ctypes.c_long.in_dll(_tensors, name) for name in ("bytes_in_use", "most_bytes_in_use", "allocations_left")
)
_turns: defaultdict[tuple[int, int], Iterator[int]] = defaultdict(itertools.count)
_page_locked: dict[int, int] = {}  # address -> size
_empty, _numpy = torch.empty, torch.Tensor.numpy


# -- torch.cuda ----------------------------------------------------------------


def _index(device: Any) -> int:
    index = device if isinstance(device, int | None) else torch.device(device).index
    return int(_tensors.get_device() if index is None else index)


def default_stream(device: Any = None) -> Stream:
    return STREAMS[_index(device)]


def current_stream(device: Any = None) -> Stream:
    chosen: int = _tensors.get_stream(_index(device))
    return STREAMS[chosen] if chosen else default_stream(device)


def set_device(device: Any) -> None:
    _tensors.set_device(_index(device))
    _runtime.cudaSetDevice(_index(device))


def set_stream(stream: Stream) -> None:
    set_device(stream.device)
    _tensors.set_stream(stream.device.index, stream.cuda_stream)


@contextlib.contextmanager
def on_device(device: Any) -> Iterator[None]:
    before = _index(None)
    set_device(device)
    try:
        yield
    finally:
        set_device(before)


class PooledStream:
    """As `torch.cuda.Stream`, which makes no stream: each device and priority has a pool, whose streams take turns."""

    def __new__(cls, device: Any = None, priority: int = 0) -> Any:
        index = _index(device)
        return _stream_of_pool(index, priority, next(_turns[index, priority]) % POOL_STREAMS)


@functools.cache
def _stream_of_pool(index: int, _priority: int, _place: int) -> Stream:
    return Stream(index)


@functools.cache
def external_stream(handle: int, device: Any) -> Stream:
    """For a handle of runtime.c's `cuStreamCreate`."""
    if handle % DEVICES != _index(device):
        raise RuntimeError(f"the stream belongs to another device than {device}")
    return Stream(device)


@contextlib.contextmanager
def out_of_memory(after: int = 0) -> Iterator[None]:
    """Within the block, only so many allocations on a device succeed."""
    _allocations_left.value = after
    try:
        yield
    finally:
        _allocations_left.value = -1


def synchronize(device: Any = None) -> None:
    for stream in STREAMS:
        if stream.device.index == _index(device):
            stream.finish()


# -- host memory ---------------------------------------------------------------


def empty(*size: Any, pin_memory: bool = False, **options: Any) -> torch.Tensor:
    tensor = _empty(*size, **{"device": torch.get_default_device()} | options)
    if pin_memory:
        if tensor.is_cuda:
            raise RuntimeError("only host memory can be page-locked")
        if _allocations_left.value == 0:
            raise RuntimeError("CUDA error: out of memory")
        _page_locked[tensor.data_ptr()] = tensor.nbytes
        weakref.finalize(tensor.untyped_storage(), _page_locked.pop, tensor.data_ptr(), None)
    return tensor


class _Runtime:
    """As `torch.cuda.cudart()`. The numbers are CUDA's errors."""

    def cudaHostRegister(self, address: int, size: int, _flags: int) -> int:  # noqa: N802
        if any(start < address + size and address < start + n for start, n in _page_locked.copy().items()):
            return 712
        if _allocations_left.value == 0:  # the GPU needs page tables for this memory
            return 2
        _page_locked[address] = size
        return 0

    def cudaHostUnregister(self, address: int) -> int:  # noqa: N802
        return 0 if _page_locked.pop(address, None) else 713


def numpy(tensor: torch.Tensor, **options: Any) -> Any:
    check(Access(called("the host"), writes=[Bytes.of(tensor)]))
    return _numpy(tensor, **options)


def _is_page_locked(tensor: torch.Tensor) -> bool:
    """PyTorch sends a tensor with gaps through a pageable buffer."""
    inside = any(0 <= tensor.data_ptr() - address < size for address, size in _page_locked.copy().items())
    return inside and tensor.is_contiguous()


# -- operators -----------------------------------------------------------------


def _on_host(value: Any) -> Any:
    """The same bytes as a host tensor. Like a kernel's pointer, this tensor does not keep the device's memory allocated."""
    if not isinstance(value, torch.Tensor) or not value.is_cuda:
        return value
    storage, cpu = value.untyped_storage(), torch.device("cpu")
    twin = torch._C._construct_storage_from_data_pointer(storage.data_ptr() + _distance.value, cpu, storage.nbytes())
    return _empty(0, dtype=value.dtype, device=cpu).set_(twin, value.storage_offset(), value.shape, value.stride())


def _copy(target: torch.Tensor, source: Any, non_blocking: bool = False) -> torch.Tensor:
    source = torch.as_tensor(source)
    stream = current_stream((source if source.is_cuda else target).device)
    host = next((tensor for tensor in (target, source) if not tensor.is_cuda), None)
    is_pageable = host is not None and non_blocking and not _is_page_locked(host)
    if is_pageable:
        pageable_bytes.value += source.nbytes
        source = source if source.is_cuda else source.clone()  # CUDA reads such memory before the call returns
    COUNTS["copy_"] += 1
    to, of = _on_host(target), _on_host(source)
    stream.launch(Access(called("copy_"), [Bytes.of(source)], [Bytes.of(target)]), lambda: to.copy_(of))
    if host is not None and not non_blocking:
        stream.synchronize()
    elif is_pageable and source.is_cuda:  # the driver waits, and PyTorch's debug mode does not see that
        stream.finish()
    return target


def _rows(operator: Any, arguments: tuple[Any, ...]) -> list[int] | None:
    """The rows of its first argument that an index operator touches. None: all rows."""
    if operator in (aten.index_select, aten.index_copy_) and arguments[1] == 0:
        index = arguments[2]
    elif operator in (aten.index, aten._index_put_impl_) and len(arguments[1]) == 1:
        index = arguments[1][0]
    else:
        return None
    if index.dtype != torch.int64:
        return None
    if index.is_cuda:  # queued work may compute the index
        current_stream(index.device).finish_writes_of(Bytes.of(index))
    return list(_on_host(index).flatten().tolist())


def _dispatch(overload: Any, *arguments: Any, **options: Any) -> Any:
    operator = overload.overloadpacket
    if operator.__name__ not in REVIEWED and "/kvledger/worker/" in caller():
        _unreviewed.append(called(operator.__name__))
    if operator in (aten.index_copy_, aten._index_put_impl_) and torch.are_deterministic_algorithms_enabled():
        return _write_sorted(overload, *arguments, **options)
    return _launch(overload, *arguments, **options)


def take_unreviewed() -> list[str]:
    """The operators since the last call that a rank has launched, and that nobody has reviewed."""
    found, _unreviewed[:] = _unreviewed[:], []
    return found


def _write_sorted(overload: Any, target: torch.Tensor, *arguments: Any, **options: Any) -> torch.Tensor:
    """As `index_put_with_sort_kernel`, which needs a contiguous target and contiguous values, and multiplies these by one."""
    whole, others = target.contiguous(), list(arguments)
    place = 2 if overload.overloadpacket is aten.index_copy_ else 1
    values = others[place]
    others[place] = _launch(aten.mul.Tensor, values, _empty((), dtype=values.dtype, device="cpu").fill_(1))
    _launch(overload, whole, *others, **options)
    return target if whole is target else target.copy_(whole)


def _launch(overload: Any, *arguments: Any, **options: Any) -> Any:
    operator, schema = overload.overloadpacket, overload._schema
    tensors = [leaf for leaf in tree_leaves((arguments, options)) if isinstance(leaf, torch.Tensor)]
    takes_host_indices = operator in (aten.index, aten._index_put_impl_)
    devices = {tensor.device for tensor in tensors if tensor.is_cuda or (tensor.dim() and not takes_host_indices)}
    if len(devices) > 1:
        raise RuntimeError(f"{overload}: tensors on several devices: {devices}")
    COUNTS[operator.__name__] += 1
    stream, name, rows = current_stream(*devices), called(operator.__name__), _rows(operator, arguments)
    by_name = dict(zip((formal.name for formal in schema.arguments), arguments, strict=False)) | options
    written = [by_name[formal.name] for formal in schema.arguments if formal.alias_info and formal.alias_info.is_write]
    host_arguments, host_options = tree_map(_on_host, (arguments, options))

    def touched(some: list[torch.Tensor]) -> list[Bytes]:
        return [Bytes.of(tensor, rows if rows is not None and tensor is arguments[0] else None) for tensor in some]

    def run() -> Any:
        return overload(*host_arguments, **host_options)

    if written and written[0].numel():
        stream.launch(Access(name, touched(tensors), touched(written)), run)
        return written[0]
    if not isinstance(schema.returns[0].type, torch.TensorType):  # a number for the host
        check(Access(name, touched(tensors)), stream)
        stream.synchronize()
        return run()
    if "out" in host_options:
        host_options["out"] = _empty(0, dtype=host_options["out"].dtype)
    result = torch.empty_like(run(), device=stream.device)  # this run only tells the shape
    twin = _on_host(result)
    stream.launch(Access(name, touched(tensors), [Bytes.of(result)]), lambda: twin.copy_(run()))
    return written[0].set_(result.untyped_storage(), 0, result.shape, result.stride()) if written else result


@ctypes.CFUNCTYPE(None, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_size_t)
def _cuda_memcpy(target: int, source: int, size: int) -> None:
    """Mooncake's copies, on the default stream of the calling thread's device.

    An upload from pageable memory returns before the bytes have arrived.
    """
    device = ctypes.c_int()
    _runtime.cudaGetDevice(ctypes.byref(device))
    upload = _runtime.simulated_device_of(target) >= 0
    address = target if upload else source
    stream, span = default_stream(device.value), [Bytes(np.array([address]), size)]
    stream.finish()
    if upload:
        data = ctypes.string_at(source, size)
        access = Access("Mooncake's cudaMemcpy to the device", writes=span)
        stream.launch(access, lambda: ctypes.memmove(address + _distance.value, data, size))
    else:
        check(Access("Mooncake's cudaMemcpy from the device", reads=span))
        ctypes.memmove(target, address + _distance.value, size)


def _install() -> list[Any]:
    """Returns PyTorch's registrations, which last as long as these objects."""
    if _runtime.simulated_start(_cuda_memcpy):
        raise MemoryError("the simulated device needs 512 GiB of addresses; check ulimit -v and vm.overcommit_memory")
    for index in range(DEVICES):
        Stream(index)  # the default streams
    torch.empty, torch.Tensor.numpy = empty, numpy
    others, operators = library.Library("_", "IMPL"), library.Library("aten", "IMPL")
    others.fallback(_dispatch, "CUDA")
    operators.impl("copy_", _copy, "CUDA")
    # PyTorch would build these two from other operators, which touch the whole tensor.
    operators.impl("index_copy_", lambda *arguments: _dispatch(aten.index_copy_.default, *arguments), "CUDA")
    operators.impl("index.Tensor", lambda *arguments: _dispatch(aten.index.Tensor, *arguments), "CUDA")
    operators.impl(
        "set_.source_Storage", lambda t, whole: t.set_(whole, 0, [whole.nbytes() // t.itemsize], [1]), "CUDA"
    )
    vars(torch.cuda).update(
        Event=Event,
        ExternalStream=external_stream,
        Stream=PooledStream,
        _lazy_init=lambda: None,
        _sleep=lambda _cycles: None,  # all work is late anyway
        cudart=_Runtime,
        current_device=lambda: _index(None),
        current_stream=current_stream,
        default_stream=default_stream,
        device=on_device,
        device_count=lambda: DEVICES,
        is_available=lambda: True,
        set_device=set_device,
        set_stream=set_stream,
        set_sync_debug_mode=lambda mode: SWITCHES.update(sync_debug_mode=mode),
        synchronize=synchronize,
    )
    torch.accelerator.set_stream = set_stream
    return [others, operators]


_registrations = _install()


# -- pytest --------------------------------------------------------------------


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    try:
        yield
    finally:
        races, unreviewed = take_races(), take_unreviewed()
        if races:
            raise AssertionError(f"race on the simulated device: {races[0]}")
        if unreviewed:
            raise AssertionError(
                f"nobody has reviewed the operator {unreviewed[0]}; see tests/support/cuda/reviewed.py"
            )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.write_line(f"The CUDA device was simulated. It got {COUNTS.total()} operators.")

"""Speed and kernel launches of gather and scatter, and the same copies as one batched call to the driver."""

import ctypes
import functools
import itertools
import random
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.gpudirect import Gpu
from kvledger.worker.memory.head_layouts import HeadsFirst
from kvledger.worker.memory.layout import CacheLayout
from scripts.gpu_check.caches import DTYPES, ORDERS, Cache, finish
from scripts.gpu_check.figures import emit, figure

COUNTS = {"cuda": (1, 25, 102, 512), "cpu": (1, 25)}
REPEATS = 7
CU_MEMCPY_SRC_ACCESS_ORDER_STREAM = 1

Copy = Callable[[Sequence[int], torch.Tensor], object]


class Case:
    """Some scattered blocks of a cache, and host memory for them. With several heads, objects are in `share_tp`'s order."""

    def __init__(self, device: torch.device, layout: str, dtype: str, heads: int, blocks: int) -> None:
        pool = blocks + blocks // 4 + 2
        self.cache = Cache(device, layout, pool, dtype, heads)
        plain = CacheLayout.from_tensors(self.cache.layers, pool)
        self.layout = HeadsFirst(plain.layers, heads) if heads > 1 else plain
        self.ids = random.Random(0).sample(range(pool), blocks)
        # A staging area has a trailer after each object. Dense rows would be easier to copy.
        size = self.layout.object_bytes
        area = torch.empty(blocks, size + heads * ENTRY_BYTES, dtype=torch.uint8, pin_memory=device.type == "cuda")
        self.rows = area.zero_()[:, :size]

    def round_trip(self, gather: Copy, scatter: Copy) -> dict[str, Any]:
        """Time both copies. The blocks are erased in between, and the whole cache must be the same afterwards."""
        before = self.cache.blocks.clone()
        results = self._timed("gather", gather)
        self.cache.blocks[self.ids] = 0
        results |= self._timed("scatter", scatter)
        wrong = self.cache.wrong(range(len(before)), before)
        status = "failed" if wrong else "ok"
        return {"block_bytes": self.layout.object_bytes, **results, "wrong_blocks": wrong, "status": status}

    def _timed(self, name: str, copy: Copy) -> dict[str, float]:
        copy(self.ids, self.rows)  # loads kernels, fills the allocator, and waits for earlier work
        seconds, cpu_start = [], time.thread_time()
        for _ in range(REPEATS):
            start = time.perf_counter()
            copy(self.ids, self.rows)
            seconds.append(time.perf_counter() - start)
        return {
            f"{name}_gb_s": self.rows.numel() / statistics.median(seconds) / 1e9,
            f"{name}_cpu_us_per_block": (time.thread_time() - cpu_start) / REPEATS / len(self.ids) * 1e6,
        }


def cases(device: torch.device, heads: Sequence[int] = (1, 2)) -> Iterator[dict[str, Any]]:
    for count, layout, dtype, blocks in itertools.product(heads, ORDERS, DTYPES, COUNTS[device.type]):
        yield {"layout": layout, "dtype": dtype, "heads": count, "blocks": blocks}


def measure(device: torch.device) -> None:
    for facts in cases(device):
        with figure("copy", **facts) as results:
            case = Case(device, **facts)
            results.update(case.round_trip(case.layout.gather, case.layout.scatter))


def count_launches(device: torch.device) -> None:
    if device.type != "cuda":
        emit("launches", "needs a GPU")
        return
    for facts in cases(device):
        with figure("launches", **facts) as results:
            case = Case(device, **facts)
            for name, copy in (("gather", case.layout.gather), ("scatter", case.layout.scatter)):
                copy(case.ids, case.rows)
                with torch.autograd.profiler.profile(use_device="cuda", use_kineto=True) as profile:
                    copy(case.ids, case.rows)
                seen = [e.name for e in profile.function_events if e.device_type == torch.autograd.DeviceType.CUDA]
                if not seen:
                    raise RuntimeError("the profiler saw nothing on the device; check that this machine allows CUPTI")
                results[f"{name}_per_block"] = len(seen) / len(case.ids)
                results[f"{name}_pageable_copies"] = sum("Pageable" in event for event in seen)


def driver_copy(
    gpu: Gpu, stream: int, layout: CacheLayout, to_host: bool, ids: Sequence[int], rows: torch.Tensor
) -> None:
    """One entry of the batch for each address range. The call has this form since CUDA 13."""
    blocks, sizes = (np.array(column, dtype=np.int64) for column in layout.segments(ids))
    host = rows.data_ptr() + rows.stride(0) * np.arange(len(ids))[:, None] + sizes.cumsum(axis=1) - sizes
    arrays = (host, blocks, sizes) if to_host else (blocks, host, sizes)
    gpu.call(
        "cuMemcpyBatchAsync_v2",
        *(ctypes.c_void_p(array.ctypes.data) for array in arrays),
        ctypes.c_size_t(sizes.size),
        (ctypes.c_int * 6)(CU_MEMCPY_SRC_ACCESS_ORDER_STREAM),  # CUmemcpyAttributes without hints and flags
        (ctypes.c_size_t * 1)(0),
        ctypes.c_size_t(1),
        ctypes.c_void_p(stream),
    )
    finish(layout.device)


def by_driver(case: Case, gpu: Gpu, stream: int) -> dict[str, Any]:
    return case.round_trip(*(functools.partial(driver_copy, gpu, stream, case.layout, out) for out in (True, False)))


def measure_driver(device: torch.device) -> None:
    if device.type != "cuda":
        emit("driver_copy", "needs a GPU")
        return
    if int(torch.version.cuda.split(".")[0]) < 13:
        emit("driver_copy", "skipped", reason="needs CUDA 13")
        return
    gpu, stream = Gpu(device.index), torch.cuda.current_stream(device).cuda_stream
    for facts in cases(device, heads=[1]):
        with figure("driver_copy", **facts) as results:
            results.update(by_driver(Case(device, **facts), gpu, stream))

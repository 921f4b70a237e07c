"""Speed and CPU time of a long save and a long hit, between the device and the local store, next to a bare DMA."""

import contextlib
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

import torch

from kvledger.local_store.attachment import LocalStore
from scripts.gpu_check.caches import ORDERS, Cache, finish
from scripts.gpu_check.figures import emit, figure
from scripts.gpu_check.ranks import SETUPS, Rank, load_job, running_store, store_job

BLOCKS = {"cuda": 2048, "cpu": 64}
"""On a GPU, this is a prompt of 32,768 tokens."""
ROUNDS = {"cuda": 9, "cpu": 2}
WARM_UPS = 2
"""The first rounds load kernels and touch memory for the first time. They are checked, but not counted."""


class Dma:
    """One copy between dense memory on the device and page-locked memory. No connector can do with less."""

    def __init__(self, device: torch.device, size: int) -> None:
        self._on_device = torch.ones(size, dtype=torch.uint8, device=device)
        self._on_host = torch.ones(size, dtype=torch.uint8, pin_memory=device.type == "cuda")

    def to_host(self) -> None:
        self._copy(self._on_host, self._on_device)

    def to_device(self) -> None:
        self._copy(self._on_device, self._on_host)

    def _copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        target.copy_(source, non_blocking=True)
        if self._on_device.is_cuda:
            event = torch.cuda.Event(blocking=True)  # any other wait would spin, and count as CPU time
            event.record()
            event.synchronize()


def cpu_seconds(store: LocalStore) -> float:
    """The CPU time of this process, the store's daemon and its master together."""
    others = [~pid << 3 | 2 for pid in (store.info.pid, store.info.master_pid)]  # as clock_getcpuclockid numbers them
    return sum(map(time.clock_gettime, [time.CLOCK_PROCESS_CPUTIME_ID, *others]))


def timed(store: LocalStore, work: Callable[[], object]) -> tuple[float, float]:
    """Seconds, and CPU seconds."""
    cpu, start = cpu_seconds(store), time.perf_counter()
    work()
    return time.perf_counter() - start, cpu_seconds(store) - cpu


def summary(samples: Sequence[tuple[float, float]], size: int) -> dict[str, float]:
    """The median and the worst of the rounds. A GB is 10^9 bytes of KV, whatever their size in the store."""
    seconds, cpu = zip(*samples, strict=True)
    gigabytes = size / 1e9
    return {
        "gb_s": gigabytes / statistics.median(seconds),
        "worst_gb_s": gigabytes / max(seconds),
        "cpu_s_per_gb": statistics.median(cpu) / gigabytes,
        "worst_cpu_s_per_gb": max(cpu) / gigabytes,
    }


def measure_rank(store: LocalStore, rank: Rank, dma: Dma, setup: str) -> dict[str, float | str]:
    """Saves the even blocks, and loads them into the odd blocks. Returns the verdict on the bytes of all hits."""
    cache, wrong = rank.cache, 0
    sources, targets = range(0, len(cache.blocks), 2), range(1, len(cache.blocks), 2)
    size, rounds = len(sources) * cache.blocks[0].numel(), ROUNDS[cache.device.type]
    samples: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    for _ in range(WARM_UPS + rounds):
        cache.blocks[1::2].zero_()
        finish(cache.device)
        save = store_job(sources)
        hit = load_job(targets, save)
        works: dict[str, Callable[[], object]] = {
            "save": partial(rank.run, save),
            "hit": partial(rank.run, hit),
            "dma_to_host": dma.to_host,
            "dma_to_device": dma.to_device,
        }
        for name, work in works.items():
            samples[name].append(timed(store, work))
        wrong += cache.wrong(targets, cache.blocks[::2])
        rank.remove_stored([save])
    for name, times in samples.items():
        emit("transfer", "ok", setup=setup, work=name, bytes=size, rounds=rounds, **summary(times[WARM_UPS:], size))
    return {
        "shared_memory_bytes_per_kv_byte": rank.take_shared_bytes() / (2 * size * (WARM_UPS + rounds)),
        "checked_blocks": len(targets) * (WARM_UPS + rounds),
        "wrong_blocks": wrong,
        "status": "failed" if wrong else "ok",
    }


def measure(device: torch.device) -> None:
    blocks = BLOCKS[device.type]
    cache = Cache(device, ORDERS[0], 2 * blocks)
    dma = Dma(device, blocks * cache.blocks[0].numel())
    with running_store(device) as store:
        for setup in SETUPS:
            with (
                figure("transfer_check", setup=setup, layout=ORDERS[0], block_bytes=cache.blocks[0].numel()) as results,
                contextlib.closing(Rank(store, cache, "staged", setup=setup)) as rank,
            ):
                results.update(measure_rank(store, rank, dma, setup), **rank.describe())

"""Races jobs against a slow forward. With the fence no block may be wrong. Without the fence, blocks must be wrong."""

import contextlib
import threading
from collections.abc import Iterator

import torch

from kvledger.worker.fence import Fence, record_fence
from scripts.gpu_check.caches import Cache, finish
from scripts.gpu_check.figures import emit, figure
from scripts.gpu_check.ranks import TIMEOUT_S, Rank, load_job, running_store, store_job, why_not

SOURCES, TARGETS = range(4), range(4, 8)
ROUNDS = 4
"""A thread's first job loads kernels and allocates memory. Both can wait for the whole device, as a fence would."""
SLEEP_CYCLES = 600_000_000  # about a third of a second


class GpuForward:
    """Kernels that write late, and the product's CUDA event."""

    @contextlib.contextmanager
    def writing(self, blocks: torch.Tensor, value: int) -> Iterator[None]:
        torch.cuda._sleep(SLEEP_CYCLES)  # noqa: SLF001 - PyTorch has no public kernel that waits
        blocks.fill_(value)
        yield
        finish(blocks.device)

    def fence(self, device: torch.device) -> Fence:
        return record_fence(device)


class ThreadForward:
    """A thread that writes as late as it can: when a thread keeps asking for it, or after the job. No clock decides."""

    def __init__(self) -> None:
        self._thread = threading.Thread()
        self._go = threading.Event()
        self._queries = 0

    @contextlib.contextmanager
    def writing(self, blocks: torch.Tensor, value: int) -> Iterator[None]:
        def write() -> None:
            self._go.wait(TIMEOUT_S)
            blocks.fill_(value)

        self._go, self._queries, self._thread = threading.Event(), 0, threading.Thread(target=write)
        self._thread.start()
        try:
            yield
        finally:
            self._go.set()
            self._thread.join(TIMEOUT_S)

    def query(self) -> bool:
        """As `torch.cuda.Event.query`."""
        self._queries += 1
        if self._queries > 3:
            self._go.set()
        return not self._thread.is_alive()

    def fence(self, _device: torch.device) -> Fence:
        return Fence(self)


def race_store(rank: Rank, forward: GpuForward | ThreadForward, value: int) -> int:
    """The forward fills the blocks that the job stores. Returns the number of wrong blocks."""
    stored = store_job(SOURCES)
    with forward.writing(rank.cache.blocks[: SOURCES.stop], value):
        rank.run(stored)
    rank.run(load_job(TARGETS, stored))
    return rank.cache.wrong(TARGETS, value)


def race_load(rank: Rank, forward: GpuForward | ThreadForward, value: int) -> int:
    """An earlier step still writes the blocks that the job loads. Returns the number of wrong blocks."""
    stored, sources = store_job(SOURCES), rank.cache.blocks[: SOURCES.stop].fill_(value)
    finish(sources.device)
    rank.run(stored)
    with forward.writing(rank.cache.blocks[TARGETS.start :], 0):
        rank.run(load_job(TARGETS, stored))
    return rank.cache.wrong(TARGETS, value)


def check(device: torch.device, mode: str) -> None:
    if reason := why_not(mode, device):
        emit("fence", "skipped", mode=mode, reason=reason)
        return
    forward = GpuForward() if device.type == "cuda" else ThreadForward()
    with running_store(device) as store:
        for fenced in (True, False):
            cache = Cache(device, "BLHNC", TARGETS.stop)
            with contextlib.closing(
                Rank(store, cache, mode, forward.fence if fenced else lambda _: Fence(None))
            ) as rank:
                for job, race in (("store", race_store), ("load", race_load)):
                    with figure("fence", mode=mode, job=job, fenced=fenced, blocks=ROUNDS * len(TARGETS)) as results:
                        wrong = sum(race(rank, forward, value) for value in range(1, ROUNDS + 1))
                        results.update(wrong_blocks=wrong, status="ok" if fenced == (wrong == 0) else "failed")
    if device.type != "cuda":
        emit("fence", "needs a GPU", mode=mode, reason="a thread stood in for the CUDA stream and its event")

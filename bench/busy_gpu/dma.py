"""The simulated time of the other connectors' copies. Both connectors move bytes by DMA, at the speed of PCIe."""

import time
from contextlib import ExitStack
from typing import Any

import torch
from mooncake.store import MooncakeDistributedStore
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from bench import stores
from bench.busy_gpu.cases import DENSE
from bench.gpu import PCIE_BYTES_PER_S, Timetable, sleep_until

BYTE_S = DENSE.shrink / PCIE_BYTES_PER_S
"""The time of a shrunk byte. Both models are shrunk by the same factor."""


def delay_in_tree_loads(stack: ExitStack) -> None:
    """A load takes as long as with RDMA straight into the GPU."""

    class DelayedStore(MooncakeDistributedStore):  # type: ignore[misc]
        def batch_get_into_multi_buffers(self, keys: list[str], addresses: Any, sizes: list[list[int]]) -> Any:
            ends_at = time.perf_counter() + BYTE_S * sum(map(sum, sizes))
            answers = super().batch_get_into_multi_buffers(keys, addresses, sizes)
            sleep_until(ends_at)
            return answers

    stack.enter_context(stores.installed(DelayedStore))


class TimedCopies(OffloadingWorker):  # type: ignore[misc]
    """Moves no bytes. As in vLLM, a copy waits for the launched steps, and for the earlier copies in its direction."""

    def __init__(self) -> None:
        self._saves = Timetable()
        self._loads = Timetable()
        self._ends_at: dict[int, float] = {}

    def submit_store(self, job: int, device: Any, _host: Any) -> bool:
        return self._submit(self._saves, job, device)

    def submit_load(self, job: int, _host: Any, device: Any, **_urgency: bool) -> bool:
        return self._submit(self._loads, job, device)

    def _submit(self, direction: Timetable, job: int, device: Any) -> bool:
        steps: Any = torch.cuda.Event()  # the node has put its own events there
        steps.record()
        self._ends_at[job] = direction.launch(BYTE_S * int(device.sizes.sum()), after=steps.done_at)
        return True

    def get_finished(self) -> list[Any]:
        finished = [job for job, ends_at in self._ends_at.items() if ends_at <= time.perf_counter()]
        for job in finished:
            del self._ends_at[job]
        return [TransferResult(job, success=True) for job in finished]

    def wait(self, jobs: set[int]) -> None:
        for job in jobs:
            sleep_until(self._ends_at.get(job, 0.0))

    def make_compute_wait(self, _jobs: set[int]) -> None:
        """The simulated GPU waits for no save, which favours this side."""


class TimedSpec(CPUOffloadingSpec):  # type: ignore[misc]
    """vLLM's own CPU cache and scheduler side, with `TimedCopies` in the ranks."""

    def get_worker(self, _caches: Any) -> TimedCopies:
        return TimedCopies()

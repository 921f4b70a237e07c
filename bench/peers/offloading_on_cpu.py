"""Lets vLLM's `OffloadingConnector` run without a GPU. Only the copies between KV blocks and host memory are replaced."""

import ctypes
from collections.abc import Iterator
from typing import Any

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.shared_offload_region import SharedOffloadRegion
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class PlainCopies(OffloadingWorker):  # type: ignore[misc]
    """Copies each block of each layer before the call returns. Supports one cache group and one rank."""

    def __init__(self, caches: Any, region: Any) -> None:
        self._region = region
        self._layers = [(cache, region.create_next_worker_view(cache.page_size_bytes)) for cache in caches.tensors]
        self._finished: list[Any] = []

    def submit_store(self, job: int, blocks: Any, chunks: Any) -> bool:
        for block, chunk, size in self._addresses(blocks, chunks):
            ctypes.memmove(chunk, block, size)
        self._finished.append(TransferResult(job, success=True))
        return True

    def submit_load(self, job: int, chunks: Any, blocks: Any) -> bool:
        for block, chunk, size in self._addresses(blocks, chunks):
            ctypes.memmove(block, chunk, size)
        self._finished.append(TransferResult(job, success=True))
        return True

    def get_finished(self) -> list[Any]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, _jobs: Any) -> None:
        """No job is ever unfinished."""

    def shutdown(self) -> None:
        """Otherwise the memory would stay in /dev/shm."""
        self._layers.clear()
        self._region.cleanup()

    def _addresses(self, blocks: Any, chunks: Any) -> Iterator[tuple[int, int, int]]:
        """For each copy: the address in the KV cache, the address in host memory, and the size."""
        pairs = list(zip(blocks.block_ids.tolist(), chunks.block_ids.tolist(), strict=True))
        for cache, host in self._layers:
            first_block, first_chunk = cache.tensor.data_ptr(), host.data_ptr()
            block_step, chunk_step = cache.tensor.stride(0) * cache.tensor.element_size(), host.stride(0)
            for block, chunk in pairs:
                yield first_block + block * block_step, first_chunk + chunk * chunk_step, cache.page_size_bytes


class SpecOnCpu(TieringOffloadingSpec):  # type: ignore[misc]
    """vLLM's own tiers and scheduler side, with `PlainCopies` in the rank."""

    def get_worker(self, caches: Any) -> PlainCopies:
        region = SharedOffloadRegion(
            engine_id=self._engine_id,
            num_chunks=self.num_chunks,
            rank=0,
            kv_bytes_per_chunk=self.kv_bytes_per_chunk,
            cpu_page_size=self.cpu_page_size_per_worker,
        )
        return PlainCopies(caches, region)

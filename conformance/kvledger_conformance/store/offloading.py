"""The copies of vLLM's `OffloadingConnector` without a GPU. Its scheduler side, its worker side and its CPU cache manager are real.

vLLM copies on CUDA streams. `Copier` keeps their order: a copy runs behind the forwards that were launched before it,
and behind earlier copies in its direction. A copy never fails. A script can hold it until the connector waits for it.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any

from vllm.v1.kv_offload.base import GPULoadStoreSpec, OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from kvledger_conformance import stream
from kvledger_conformance.store import standin
from kvledger_conformance.store.transfer import COPY_OF, Segments, Transfer, read_segments, write_segments

CHUNKS = 64
"""Blocks that the CPU cache holds."""


@dataclass(frozen=True, slots=True)
class _Copy:
    job: int
    behind: stream.Event
    blocks: list[tuple[int, Segments]]
    """For each block: its place in the CPU cache, and its KV memory."""
    transfer: Transfer


class Copier(OffloadingWorker):  # type: ignore[misc]  # mypy does not follow vLLM
    """Takes the place of vLLM's `CPUOffloadingWorker`."""

    def __init__(self, caches: Any) -> None:
        self._caches, self._world = caches, standin.current()
        self._client = self._world.building
        self._chunks: dict[int, bytes] = {}
        self._queues: dict[str, deque[_Copy]] = {"put": deque(), "get": deque()}
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, device: Any, host: Any) -> bool:
        """Queue a copy out of KV blocks."""
        return self._submit("put", job_id, device, host)

    def submit_load(self, job_id: int, host: Any, device: Any, **_urgency: bool) -> bool:
        """Queue a copy into KV blocks."""
        return self._submit("get", job_id, device, host)

    def get_finished(self) -> list[TransferResult]:
        """Run the copies that nothing holds back, and report them."""
        for operation, queue in self._queues.items():
            held = self._gates(operation)
            self._world.reached.update(held if queue else ())
            while queue and not held and queue[0].behind.query():
                self._run_next(operation)
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        """Run these copies now, also if a script holds them."""
        for operation, queue in self._queues.items():
            while any(copy.job in job_ids for copy in queue):
                self._run_next(operation)

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """From 0.36 on the next forward waits for these copies, and not the host. Both waits give the same order."""
        self.wait(job_ids)

    def _gates(self, operation: str) -> set[tuple[str, str, str]]:
        return {gate for gate in self._world.gates if gate[:2] == (self._client, COPY_OF[operation])}

    def _submit(self, operation: str, job: int, device: Any, host: Any) -> bool:
        blocks = list(zip(host.block_ids.tolist(), self._memory(device), strict=True))
        memory = [segment for _, segments in blocks for segment in segments]
        transfer = self._world.begin(self._client, COPY_OF[operation], [""], [memory])
        self._world.reached.update(self._gates(operation))
        self._queues[operation].append(_Copy(job, stream.recorded(), blocks, transfer))
        return True

    def _run_next(self, operation: str) -> None:
        copy = self._queues[operation].popleft()
        copy.behind.synchronize()
        for chunk, segments in copy.blocks:
            if operation == "put":
                self._chunks[chunk] = read_segments(segments)
            else:
                write_segments(segments, self._chunks[chunk])
        self._world.end(copy.transfer)
        self._finished.append(TransferResult(copy.job, success=True))

    def _memory(self, device: Any) -> list[Segments]:
        """The KV memory of each block. Up to 0.33 vLLM names blocks. Later it names addresses, by group, layer and block."""
        if isinstance(device, GPULoadStoreSpec):
            groups = zip(self._caches.group_data_refs, device.group_sizes, strict=True)
            layers_of_blocks = [layers for layers, count in groups for _ in range(count)]
            return [
                [(self._caches.tensors[x.tensor_idx].tensor[block].data_ptr(), x.page_size_bytes) for x in layers]
                for block, layers in zip(device.block_ids.tolist(), layers_of_blocks, strict=True)
            ]
        rest, found = list(zip(device.ptrs.tolist(), device.sizes.tolist(), strict=True)), []
        for blocks, layers in zip(device.group_block_counts, device.group_data_ref_counts, strict=True):
            found += [rest[block : blocks * layers : blocks] for block in range(blocks)]
            rest = rest[blocks * layers :]
        return found


class SpecWithoutGpu(CPUOffloadingSpec):  # type: ignore[misc]  # mypy does not follow vLLM
    """vLLM's CPU cache with `Copier`. The connector's setting `spec_module_path` names this module."""

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self.num_chunks = CHUNKS

    def get_worker(self, kv_caches: Any) -> Copier:
        """The copies of one rank."""
        return Copier(kv_caches)

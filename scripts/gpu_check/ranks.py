"""The product's rank side with default settings, on a real Mooncake store over loopback."""

import contextlib
import itertools
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence

import torch

from harness.ranks import BareRank
from kvledger.errors import ConfigError
from kvledger.keys import KeySpace
from kvledger.local_store.attachment import LocalStore, running_local_store
from kvledger.mooncake.host.installed import check_direct, installed_distribution
from kvledger.mooncake.native import MooncakeClient
from kvledger.protocol import Job, Kind, Result, StepPlan
from kvledger.settings.loading import load_settings
from kvledger.worker.fence import Fence, record_fence
from scripts.gpu_check.caches import Cache
from scripts.gpu_check.figures import figure
from scripts.gpu_check.unpack import loaded_libraries

STORE_BYTES = {"cuda": 512 << 20, "cpu": 64 << 20}
TIMEOUT_S = 20.0
KEYS = KeySpace(namespace="gpu-check")
LIBRARIES = ("libibverbs.", "libmlx5.", "libnuma.", "libcurl.", "libcudart.")
_numbers = itertools.count(1)


def why_not(mode: str, device: torch.device) -> str:
    """Why this Mooncake cannot use the transfer mode on the device; empty if it can."""
    try:
        if mode == "direct":
            check_direct(device.type, installed_distribution())
    except ConfigError as error:
        return error.remedy
    return ""


@contextlib.contextmanager
def running_store(device: torch.device) -> Iterator[LocalStore]:
    with tempfile.TemporaryDirectory() as folder, running_local_store(folder, STORE_BYTES[device.type]) as store:
        yield store
        with figure("mooncake", build=installed_distribution()) as facts:
            loaded = {
                path for pid in (os.getpid(), store.info.pid, store.info.master_pid) for path in loaded_libraries(pid)
            }
            facts["libraries"] = sorted(str(path) for path in loaded if path.name.startswith(LIBRARIES))


def store_job(blocks: Sequence[int]) -> Job:
    """Every store has new keys, because a rank does not send what the store has."""
    hashes = tuple(next(_numbers).to_bytes(8) for _ in blocks)
    return Job(job_id=next(_numbers), kind=Kind.STORE, generation=1, block_ids=tuple(blocks), hashes=hashes)


def load_job(blocks: Sequence[int], stored: Job) -> Job:
    return Job(job_id=next(_numbers), kind=Kind.LOAD, generation=1, block_ids=tuple(blocks), hashes=stored.hashes)


class Rank:
    """Calls the hooks in vLLM's order."""

    def __init__(
        self, store: LocalStore, cache: Cache, mode: str, fence: Callable[[torch.device], Fence] = record_fence
    ) -> None:
        storage = store.storage(load_settings({"transfer_mode": mode}, {}))
        self.cache = cache
        self.open: dict[int, Job] = {}
        self._client = MooncakeClient.connect(storage.client(), segment_bytes=0, buffer_bytes=0, name="gpu-check")
        self._rank = BareRank(storage, KEYS, self._client, cache.layers, len(cache.blocks), record_fence=fence)
        self._side = self._rank.side

    def step(self, *jobs: Job, forward: Callable[[], object] = lambda: None) -> list[Job]:
        """One step with these new jobs. Returns the jobs that have ended, and raises if a job has failed."""
        self.open.update((job.job_id, job) for job in jobs)
        self._side.bind(StepPlan(namespace=KEYS.namespace, jobs=jobs))
        forward()
        self._side.start_loads()
        self._side.submit_saves(forward_failed=False)
        self._rank.confirm(*jobs)
        reports = self._side.collect().reports
        ended = [self.open.pop(report.job_id) for report in reports]
        if failed := [report.result.name for report in reports if report.result is not Result.DONE]:
            raise RuntimeError(f"jobs ended as {failed}; faults: {self._side.snapshot().faults}")
        return ended

    def run(self, *jobs: Job) -> list[Job]:
        """Steps until all jobs have ended. Returns them."""
        deadline, ended = time.monotonic() + TIMEOUT_S, self.step(*jobs)
        while self.open:
            if time.monotonic() > deadline:
                raise TimeoutError(f"jobs are still open after {TIMEOUT_S:g} s: {self._side.snapshot()}")
            self._side.wait_idle(0.05)
            ended += self.step()
        return ended

    def remove_stored(self, jobs: Sequence[Job]) -> None:
        """A full store would refuse puts, and evict what the loads read."""
        for job in jobs:
            if job.kind is Kind.STORE:
                self._client.remove(KEYS.object_keys(shard=0, names=job.hashes))

    def close(self) -> None:
        self._side.close()

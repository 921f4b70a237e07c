"""The product's rank side as an engine with bf16 KV builds it, on a real local store."""

import contextlib
import itertools
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch

from harness.ranks import BareRank
from kvledger.errors import ConfigError
from kvledger.keys import CHECKED, PACKED, KeySpace
from kvledger.local_store.attachment import LocalStore, running_local_store
from kvledger.local_store.encrypted_memory import EncryptedMemory
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.encrypted import EncryptedClient, encrypted
from kvledger.mooncake.host.installed import check_direct, installed_distribution
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe.metrics import SHARED_BYTES
from kvledger.protocol import Job, Kind, Result, StepPlan
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.worker.fence import Fence, record_fence
from kvledger.worker.transfer.threads.base import load_threads
from scripts.gpu_check.caches import Cache
from scripts.gpu_check.figures import figure
from scripts.gpu_check.unpack import loaded_libraries

STORE_BYTES = {"cuda": 2 << 30, "cpu": 64 << 20}
TIMEOUT_S = 20.0
SETUPS = {
    "default": {},
    "unencrypted": {"store_secret": "off"},
    "plain": {"store_secret": "off", "compression": "off"},
}
"""Settings of staged transfers. By default, objects are packed and encrypted."""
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
            facts["libraries"] = sorted(
                {"/".join(path.parts[-2:]) for path in loaded if path.name.startswith(LIBRARIES)}
            )


def store_job(blocks: Sequence[int]) -> Job:
    """Every store has new keys, because a rank does not send what the store has."""
    hashes = tuple(next(_numbers).to_bytes(8) for _ in blocks)
    return Job(job_id=next(_numbers), kind=Kind.STORE, generation=1, block_ids=tuple(blocks), hashes=hashes)


def load_job(blocks: Sequence[int], stored: Job) -> Job:
    return Job(job_id=next(_numbers), kind=Kind.LOAD, generation=1, block_ids=tuple(blocks), hashes=stored.hashes)


def key_space(storage: Storage) -> KeySpace:
    """As `build_keys`, which needs vLLM."""
    keys = KeySpace(namespace="gpu-check", format=CHECKED, store_secrets=storage.store_secrets)
    if storage.is_direct:
        return keys
    if storage.settings.compression == "off":
        return replace(keys, also_reads=(PACKED,))
    return replace(keys, format=PACKED)


def shared_memory(store: LocalStore, client: StoreClient) -> SharedMemory:
    """As `share_memory`, which needs vLLM."""
    if isinstance(client, EncryptedClient):
        return EncryptedMemory(client, store.connect_for_memory, "gpu-check")
    return SharedMemory(client, store.connect_for_memory, "gpu-check")


class Rank:
    """Calls the hooks in vLLM's order."""

    def __init__(
        self,
        store: LocalStore,
        cache: Cache,
        mode: str,
        fence: Callable[[torch.device], Fence] = record_fence,
        setup: str = "default",
    ) -> None:
        settings = load_settings({"transfer_mode": mode, "embedded_dir": str(store.directory), **SETUPS[setup]}, {})
        storage = with_store_secrets(store.storage(settings))
        self.cache = cache
        self.open: dict[int, Job] = {}
        self._keys = key_space(storage)
        client = MooncakeClient.connect(storage.client(), segment_bytes=0, buffer_bytes=0, name="gpu-check")
        self._client = encrypted(client, self._keys, settings)
        parts: dict[str, Any] = {"record_fence": fence, "load_threads": load_threads(settings, ranks=1)}
        if not storage.is_direct:
            parts["shared"] = shared_memory(store, self._client)
        self._rank = BareRank(storage, self._keys, self._client, cache.layers, len(cache.blocks), **parts)
        self._side = self._rank.side
        self._side.meter.on = True  # as in vLLM, unless its stats are disabled

    def describe(self) -> dict[str, Any]:
        """How the rank has turned out. `stored_share` is the size of its objects, as a share of their KV."""
        threads = self._rank.threads
        return {
            "encrypted": isinstance(self._client, EncryptedClient),
            "stored_share": threads.packed_share(),
            "load_threads": self._side.parts.load_threads,
            "staging_mib": sum(stage.staging.buffer.nbytes for stage in (threads.save, *threads.loads)) >> 20,
        }

    def take_shared_bytes(self) -> float:
        """The bytes that have moved through shared memory, and not over TCP, since the last call."""
        counted: dict[str, Any] = self._side.meter.take({})
        return float(sum(counted.get(SHARED_BYTES.series("0", operation), 0) for operation in ("put", "get")))

    def step(self, *jobs: Job, forward: Callable[[], object] = lambda: None) -> list[Job]:
        """One step with these new jobs. Returns the jobs that have ended, and raises if a job has failed."""
        self.open.update((job.job_id, job) for job in jobs)
        self._side.bind(StepPlan(namespace=self._keys.agreement, jobs=jobs))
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
                self._client.remove(self._keys.object_keys(shard=0, names=job.hashes))

    def close(self) -> None:
        self._side.close()

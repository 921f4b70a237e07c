"""Ranks on a real Mooncake store, for the tests of the rank side: caches, settings, a client that can be told to fail."""

import functools
import time
from dataclasses import replace
from typing import Any

import torch

from harness.faults import Fault, FaultyStore, Gate, Operation
from kvledger.local_store.attachment import LocalStore
from kvledger.mooncake.client import MooncakeClient
from kvledger.protocol import Job, Kind, Report, StepPlan
from kvledger.settings.config import Settings, load_settings
from kvledger.worker.side import RankSide, StepResults
from kvledger.worker.transfer.threads import LOAD_THREADS

BLOCKS = 12
SHAPE = (BLOCKS, 2, 16, 64)
LAYERS = 5
OBJECT_BYTES = LAYERS * 2 * 16 * 64 * 4


def make_settings(store: LocalStore, protocol: str = "tcp", **extra) -> Settings:
    base = {
        "staging_bytes": "1MiB",
        "max_batch_bytes": "256KiB",
        "shutdown_timeout_s": 3.0,
        "quarantine_s": 0.2,
    }
    return replace(load_settings({**base, **extra}, {}).attached_to(store.master_address), protocol=protocol)


def make_caches(device: str, seed: int | None, layers: int, shape: tuple[int, ...]) -> dict[str, torch.Tensor]:
    """Random numbers, or zeros without a seed."""
    generator = torch.Generator().manual_seed(seed or 0)
    make = torch.zeros if seed is None else functools.partial(torch.rand, generator=generator)
    return {f"layer{i}": make(shape).to(device) for i in range(layers)}


class Rank:
    """A rank with its caches, its store client wrapped for faults, and a step that ends when the job has."""

    def __init__(
        self,
        store,
        keys,
        *,
        device="cpu",
        seed=None,
        rank=0,
        replicas=1,
        layers=LAYERS,
        shape=SHAPE,
        delay_s=0.0,
        caches: dict[str, torch.Tensor] | None = None,
        **extra: Any,
    ) -> None:
        self.settings = make_settings(store, **extra)
        over_tcp = replace(self.settings, protocol="tcp")  # no test host has RDMA
        inner = MooncakeClient.connect(over_tcp, segment_bytes=0, buffer_bytes=0, name=f"test{rank}")
        self.client = FaultyStore(inner, delay_s=delay_s)
        threads = self.settings.load_threads or LOAD_THREADS
        self.side = RankSide(
            settings=self.settings, rank=rank, replicas=replicas, keys=keys, client=self.client, load_threads=threads
        )
        self.keys = keys
        self.finished_loads: list[str] = []
        self.bad_blocks: list[int] = []
        """What `collect` has handed out for vLLM so far. Lists, so that a test sees what is told twice."""
        self.caches = make_caches(device, seed, layers, shape) if caches is None else caches
        self.side.register({0: self.caches} if self.caches else {}, shape[0])

    @property
    def threads(self) -> Any:
        """The rank's threads and what they run, for tests that break a part."""
        return self.side._threads

    def submit(self, *jobs: Job, forward_failed: bool = False) -> None:
        self.side.bind(StepPlan(namespace=self.keys.agreement, jobs=jobs))
        self.side.start_loads()
        self.side.submit_stores(forward_failed=forward_failed)

    def collect(self) -> StepResults:
        results = self.side.collect()
        self.finished_loads += results.finished_loads
        self.bad_blocks += results.bad_blocks
        return results

    def reports(self) -> list[Report]:
        """Steps without work, as vLLM makes them, until no job is open."""
        deadline = time.monotonic() + 30.0
        reports = []
        while not self.side.wait_idle(0.05):
            assert time.monotonic() < deadline, self.side.snapshot()
            reports += self.collect().reports
        return reports + self.collect().reports

    def overwrite(self, blocks: list[int]) -> None:
        """Other requests have these blocks now."""
        for cache in self.caches.values():
            cache[blocks] = -1.0

    def run(self, *jobs: Job) -> list[Report]:
        self.submit(*jobs)
        return self.reports()


def job(job_id: int, kind: Kind, blocks: list[int], names: list[int], **extra) -> Job:
    hashes = tuple(n.to_bytes(4, "big") for n in names)
    return Job(job_id=job_id, kind=kind, generation=1, block_ids=tuple(blocks), hashes=hashes, **extra)


def same_block(a: Rank, block_a: int, b: Rank, block_b: int) -> bool:
    return all(torch.equal(a.caches[n][block_a], b.caches[n][block_b]) for n in a.caches)


def hold(client: FaultyStore, operation: Operation, **fault: Any) -> Gate:
    """Hold the client's calls of an operation until the gate is opened."""
    gate = Gate()
    client.add(Fault(operation=operation, gate=gate, **fault))
    return gate

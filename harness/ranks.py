"""The one place that builds a rank without vLLM. Callers choose its settings, its store client and its KV cache."""

import time
from collections.abc import Mapping
from typing import Any

import torch

from kvledger.cache.floats import Floats
from kvledger.keys import KeySpace
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.encrypted import EncryptedClient, encrypted
from kvledger.mooncake.join import store_health
from kvledger.protocol import Job, Kind, Report, StepPlan
from kvledger.runtime.clock import running_time
from kvledger.settings.storage import Storage
from kvledger.worker.parts import RankParts
from kvledger.worker.side import RankSide, StepResults


class BareRank:
    """A rank's side with one cache group, and vLLM's steps. `parts` are further arguments of `RankParts`."""

    limit_s = 30.0
    """The longest wait for the end of the open jobs."""

    def __init__(
        self,
        storage: Storage,
        keys: KeySpace,
        client: StoreClient,
        caches: Mapping[str, torch.Tensor],
        blocks: int,
        *,
        rank: int = 0,
        **parts: Any,
    ) -> None:
        self.settings = storage.settings
        self.keys = keys
        self.client = client
        self.caches = caches
        self.finished_loads: list[str] = []
        self.bad_blocks: list[int] = []
        """What `collect` has handed out for vLLM so far. Lists, so that a test sees what is told twice."""
        parts["clock"] = parts.get("clock") or running_time
        parts["health"] = parts.get("health") or store_health(self.settings, f"rank {rank}", parts["clock"])
        if not isinstance(client, EncryptedClient):
            client = encrypted(client, keys, self.settings, parts["clock"])
        self.side = RankSide(RankParts(storage=storage, rank=rank, keys=keys, client=client, **parts))
        floats = {name: Floats(cache.dtype) for name, cache in caches.items() if cache.is_floating_point()}
        self.side.register({0: caches} if caches else {}, blocks, floats=floats)

    @property
    def threads(self) -> Any:
        """The rank's threads and what they run, for tests that break a part."""
        return self.side.threads

    def submit(self, *jobs: Job, forward_failed: bool = False) -> None:
        """The hooks of a step with these jobs, up to the end of its forward, and the verdict on its saves."""
        self.side.bind(StepPlan(namespace=self.keys.agreement, jobs=jobs))
        self.side.start_loads()
        self.side.submit_saves(forward_failed=forward_failed)
        if not forward_failed:
            self.confirm(*jobs)

    def confirm(self, *jobs: Job) -> None:
        """The output of these jobs' step has arrived, so the next step's plan lets their saves start."""
        if saves := tuple(job.job_id for job in jobs if job.kind is Kind.STORE):
            self.side.bind(StepPlan(namespace=self.keys.agreement, confirmed=saves))

    def collect(self) -> StepResults:
        """The last hook of a step."""
        results = self.side.collect()
        self.finished_loads += results.finished_loads
        self.bad_blocks += results.bad_blocks
        return results

    def reports(self) -> list[Report]:
        """Steps without work, as vLLM makes them, until no job is open."""
        deadline = time.monotonic() + self.limit_s
        reports = []
        while not self.side.wait_idle(0.05):
            if time.monotonic() > deadline:
                raise TimeoutError(f"jobs are still open after {self.limit_s:g} s: {self.side.snapshot()}")
            reports += self.collect().reports
        return reports + self.collect().reports

    def run(self, *jobs: Job) -> list[Report]:
        """Submit the jobs, and wait for their reports."""
        self.submit(*jobs)
        return self.reports()

    def overwrite(self, blocks: list[int]) -> None:
        """Other requests have these blocks now."""
        for cache in self.caches.values():
            cache[blocks] = -1.0

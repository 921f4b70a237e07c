"""A rank without threads, on a store in a dict. Tests choose each answer of the store, and the time."""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch

from harness.faults import FaultyStore
from harness.memory_store import MemoryStore
from harness.ranks import BareRank
from kvledger.keys import Heads, KeySpace
from kvledger.protocol import Job, Kind, Result
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.worker.fence import Fence
from kvledger.worker.memory.checksum import make_checksum
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.threads.base import TransferThreads
from tests.support.clock import FakeClock
from tests.support.ledgers import make_job, queue
from tests.support.zstd import compress

SETTINGS = load_settings({"staging_bytes": "1MiB", "max_batch_bytes": "8KiB", "transfer_timeout_s": 10}, {})
DIRECT = replace(SETTINGS, transfer_mode="direct")
KV = torch.randint(1, 256, (8, 4, 1, 96), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
"""Eight blocks of four heads. The even blocks compress."""
KV[::2, ..., 1::2] = 63
PASSED, HUNG = Fence(SimpleNamespace(query=lambda: True)), Fence(SimpleNamespace(query=lambda: False))


def block_of(key: str) -> int:
    return int(key[-2:], 16)


def faulty(backend: MemoryStore) -> FaultyStore:
    """`answers[operation, block]` replaces the answer for a block."""
    return FaultyStore(backend, label=lambda operation, key: (operation, block_of(key)))


def objects(*blocks: int, shards: int = 1, old: bool = False, number: int = 2) -> dict[str, bytes]:
    """What an engine with so many shards stores of these blocks of `KV`."""
    keys, found = KeySpace(namespace="n", heads=Heads(4, shards), format=1 if old else number), {}
    for shard, cache in enumerate(KV.chunk(shards, dim=1)):
        checksum = make_checksum(keys, shard, "on")
        for block in blocks:
            row = torch.cat([cache[block].flatten(), torch.zeros(checksum.trailer_bytes, dtype=torch.uint8)])
            checksum.write(row[None], [f"kvl{number}@n.e@r0of1@g0@{block:02x}"])
            row = row[: compress(row.numpy())] if number == 3 else row
            found[keys.object_key(shard=shard, name=bytes([block]), epoch="e")] = bytes(row.tolist())
    return found


def enough_memory():
    """Generated tests build thousands of ranks, and asking the host would take most of their time."""
    return mock.patch("kvledger.worker.memory.staging.memory_available", lambda: 1 << 30)  # noqa: PT008


class Rank:
    """The last rank of an engine. A slot has two rows at most, and the breaker opens for 1 s at the first failure.

    `store` is the rank's client, and `backend` has the objects.
    """

    def __init__(self, *, shards: int = 1, direct: bool = False, **key_fields: Any) -> None:
        self.kv = KV.chunk(shards, dim=1)[-1]
        self.cache = self.kv.clone()
        self._build(DIRECT if direct else SETTINGS, [self.cache], shards, **key_fields)
        self.context.objects.one_pass.clear()
        # Staged rows are longer than an object, as in a model that has a second group with larger blocks.
        self._add_staging(
            2, self.context.objects.checksum.trailer_bytes + (0 if direct else self.layout.object_bytes + 16)
        )

    def _build(
        self, settings: Settings, layers: list[torch.Tensor], shards: int, shard: int = -1, **key_fields: Any
    ) -> None:
        self.clock = FakeClock()
        self.backend = MemoryStore()
        self.store = faulty(self.backend)
        keys = KeySpace(namespace="n", heads=Heads(4, shards), **key_fields)
        caches = {f"layer.{number}": layer for number, layer in enumerate(layers)}
        no_threads = mock.patch.object(TransferThreads, "start", lambda *_: None)  # noqa: PT008
        self.health = Health(Faults("rank"), self.clock, pause_s=1.0, longest_s=60.0)
        with no_threads, enough_memory():
            built = BareRank(
                Storage.at_master(settings),
                keys,
                self.store,
                caches,
                8,
                rank=shard % shards,
                clock=self.clock,
                health=self.health,
            )
        self.context = replace(built.threads.save.context, fence_timeout_s=0.0, slot_timeout_s=0.0)
        self.ledger = self.context.ledger
        self.faults = self.context.faults
        self.layout = self.context.objects.layouts[0]

    def _add_staging(self, slot_rows: int, size: int) -> None:
        """Eight rows of this size."""
        sizes = {"total_bytes": 8 * size, "batch_bytes": slot_rows * size, "object_bytes": size}
        with enough_memory():
            self.staging = StagingArea(**sizes, pin_memory=False, quarantine_s=600.0)
        self.staging.buffer.zero_()
        self.staging.register(self.store.register)

    def calls(self) -> list[tuple[str, list[int]]]:
        """The operation and the blocks of each question, put and get."""
        return [(name, [*map(block_of, keys)]) for name, keys in self.store.asked if name != "remove"]

    def start(self, kind: Kind, blocks: tuple[int, ...], job_id: int = 1, **fields: Any) -> Job:
        """A running job. A block's name is its number."""
        job = make_job(job_id, kind, block_ids=blocks, hashes=tuple(bytes([b]) for b in blocks), epoch="e", **fields)
        queue(self.ledger, job)
        self.ledger.next_job(kind, lambda: False)
        return job

    def reports(self) -> list[tuple[Result, tuple[int, ...]]]:
        return [(report.result, report.bad) for report in self.ledger.take_reports()]


def before(owner: object, method: str, action: Callable[[], object]) -> list[object]:
    """Run `action` before each call of the method, as another thread could. The list collects its results."""
    real, results = getattr(owner, method), []

    def call(*arguments, **options):
        results.append(action())
        return real(*arguments, **options)

    setattr(owner, method, call)
    return results

"""Ranks on a real Mooncake store, for the tests of the rank side: caches, settings, a client that can be told to fail."""

import functools
from dataclasses import replace
from typing import Any

import torch

from harness.faults import Fault, FaultyStore, Gate, Operation
from harness.ranks import BareRank
from kvledger.local_store.attachment import LocalStore
from kvledger.protocol import Job, Kind
from kvledger.settings.storage import Storage
from kvledger.worker.transfer.threads.base import LOAD_THREADS
from tests.support.clients import connect
from tests.support.limits import HANG_S
from tests.support.storage import storage_of

BLOCKS = 12
SHAPE = (BLOCKS, 2, 16, 64)
LAYERS = 5
OBJECT_BYTES = LAYERS * 2 * 16 * 64 * 4


def make_storage(store: LocalStore, **extra) -> Storage:
    base = {
        "staging_bytes": "1MiB",
        "max_batch_bytes": "256KiB",
        "shutdown_timeout_s": 3.0,
        "quarantine_s": 0.2,
    }
    return storage_of({"master_server_address": store.master_address, "local_hostname": "127.0.0.1", **base, **extra})


def make_caches(device: str, seed: int | None, layers: int, shape: tuple[int, ...]) -> dict[str, torch.Tensor]:
    """Random numbers, or zeros without a seed."""
    generator = torch.Generator().manual_seed(seed or 0)
    make = torch.zeros if seed is None else functools.partial(torch.rand, generator=generator)
    return {f"layer{i}": make(shape).to(device) for i in range(layers)}


class Rank(BareRank):
    """Its client is a `FaultyStore` around Mooncake's."""

    limit_s = HANG_S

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
        storage = make_storage(store, **extra)
        over_tcp = replace(storage.client(), protocol="tcp")  # no test host has RDMA
        inner = connect(over_tcp, name=f"test{rank}")
        client = FaultyStore(inner, delay_s=delay_s)
        caches = make_caches(device, seed, layers, shape) if caches is None else caches
        threads = storage.settings.load_threads or LOAD_THREADS
        super().__init__(storage, keys, client, caches, shape[0], rank=rank, replicas=replicas, load_threads=threads)


def job(job_id: int, kind: Kind, blocks: list[int], names: list[int], **extra) -> Job:
    hashes = tuple(n.to_bytes(4, "big") for n in names)
    return Job(job_id=job_id, kind=kind, generation=1, block_ids=tuple(blocks), hashes=hashes, **extra)


def same_block(a: BareRank, block_a: int, b: BareRank, block_b: int) -> bool:
    return all(torch.equal(a.caches[n][block_a], b.caches[n][block_b]) for n in a.caches)


def hold(client: FaultyStore, operation: Operation, **fault: Any) -> Gate:
    """Hold the client's calls of an operation until the gate is opened."""
    gate = Gate()
    client.add(Fault(operation=operation, gate=gate, **fault))
    return gate

"""A rank without threads, on a store in a dict. Tests choose each answer of the store, and the time."""

import ctypes
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import torch

from kvledger.faults import Faults
from kvledger.keys import Heads, KeySpace
from kvledger.mooncake.client import Location
from kvledger.mooncake.codes import Code
from kvledger.observe.meter import Meter
from kvledger.protocol import Breaker, Job, Kind, Result
from kvledger.worker.fence import Fence
from kvledger.worker.memory.checksum import Checksum, make_checksum
from kvledger.worker.memory.compression import pack
from kvledger.worker.memory.head_layouts import HeadsByLayer, HeadsFirst
from kvledger.worker.memory.layout import layer_layout
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from tests.support.ledgers import make_job, make_rank

KV = torch.randint(1, 256, (8, 4, 1, 96), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
"""Eight blocks of four heads. The even blocks compress."""
KV[::2, ..., 1::2] = 63
PASSED, HUNG = Fence(SimpleNamespace(query=lambda: True)), Fence(SimpleNamespace(query=lambda: False))


class Store:
    """`answers[operation, block]` replaces the answer for a block. An exception there is raised."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.answers: dict[tuple[str, int], int | Exception] = {}
        self.calls: list[tuple[str, list[int]]] = []
        self.kept: list[bool] = []
        self.registered: list[torch.Tensor] = []

    def _memory(self, address: int, size: int) -> Any:
        if not any(0 <= address - one.data_ptr() <= one.nbytes - size for one in self.registered):
            raise ValueError("this memory is not registered")
        return (ctypes.c_char * size).from_address(address)

    def _call(self, operation: str, one: Callable[..., int], keys: list[str], *columns: Any) -> list[int]:
        blocks, answers = [int(key[-2:], 16) for key in keys], []
        self.calls.append((operation, blocks))
        for block, *arguments in zip(blocks, keys, *columns, strict=True):
            answer = self.answers.get((operation, block))
            if isinstance(answer, Exception):
                raise answer
            answers.append(one(*arguments) if answer is None else answer)
        return answers

    def _read(self, key: str, address: int, size: int, offset: int) -> int:
        if key not in self.objects:
            return Code.OBJECT_NOT_FOUND
        data = self._memory(address, size).raw = self.objects[key][offset : offset + size]
        return len(data)

    def exists(self, keys):
        return self._call("exists", lambda key: int(key in self.objects), keys)

    def put(self, *columns, keep):
        def one(key, addresses, sizes):
            self.objects[key] = b"".join(map(self._memory, addresses, sizes))
            return 0

        self.kept.append(keep)
        return self._call("put", one, *columns)

    def get(self, *columns):
        def one(key, addresses, sizes):
            if key not in self.objects:
                return Code.OBJECT_NOT_FOUND
            return sum(self._read(key, address, sizes[i], sum(sizes[:i])) for i, address in enumerate(addresses))

        return self._call("get", one, *columns)

    def get_parts(self, *columns):
        return self._call("get", self._read, *columns)

    def register(self, address, size):
        pass

    def locate(self, keys):
        return [Location(0, len(self.objects.get(key, b""))) for key in keys]

    def remove(self, keys):
        for key in keys:
            del self.objects[key]
        return [0] * len(keys)


def objects(*blocks: int, shards: int = 1, old: bool = False, number: int = 2) -> dict[str, bytes]:
    """What an engine with so many shards stores of these blocks of `KV`."""
    keys, found = KeySpace(namespace="n", heads=Heads(4, shards), format=1 if old else number), {}
    for shard, cache in enumerate(KV.chunk(shards, dim=1)):
        checksum = make_checksum(keys, shard, "on")
        for block in blocks:
            row = torch.cat([cache[block].flatten(), torch.zeros(checksum.trailer_bytes, dtype=torch.uint8)])
            checksum.write(row[None], [f"kvl{number}@n.e@r0of1@g0@{block:02x}"])
            row = row[: pack(row.numpy())] if number == 3 else row
            found[keys.object_key(shard=shard, name=bytes([block]), epoch="e")] = bytes(row.tolist())
    return found


class Rank:
    """The last rank of an engine. A slot has two rows at most, and the breaker opens for 1 s at the first failure."""

    def __init__(self, *, shards: int = 1, direct: bool = False) -> None:
        self.now = 0.0
        self.kv = KV.chunk(shards, dim=1)[-1]
        self.cache = self.kv.clone()
        self.layout = (HeadsByLayer if direct else HeadsFirst)([layer_layout("layer", self.cache, 8)], 4 // shards)
        self.ledger = LockedRankLedger(make_rank(), self.clock)
        self.store = Store()
        self.faults, self.breaker = Faults("test"), Breaker(threshold=1, initial_s=1.0)
        keys = KeySpace(namespace="n", heads=Heads(4, shards))
        self.context = RankContext(
            ledger=self.ledger,
            client=cast("Any", self.store),
            layouts={0: self.layout},
            checksum=make_checksum(keys, shards - 1, "on"),
            old_checksum=Checksum(),
            key_space=keys,
            rank=shards - 1,
            replicas=1,
            faults=self.faults,
            meter=Meter(),
            clock=self.clock,
            fence_timeout_s=0.0,
            slot_timeout_s=0.0,
        )
        # Staged rows are longer than an object, as in a model that has a second group with larger blocks.
        size = self.context.checksum.trailer_bytes + (0 if direct else self.layout.object_bytes + 16)
        self.staging = StagingArea(
            total_bytes=8 * size, batch_bytes=2 * size, object_bytes=size, pin_memory=False, quarantine_s=600.0
        )
        self.store.registered = [self.staging.buffer.zero_(), *([self.cache] if direct else [])]

    def clock(self) -> float:
        return self.now

    def start(self, kind: Kind, blocks: tuple[int, ...], job_id: int = 1, **fields: Any) -> Job:
        """A running job. A block's name is its number."""
        job = make_job(job_id, kind, block_ids=blocks, hashes=tuple(bytes([b]) for b in blocks), epoch="e", **fields)
        self.ledger.accept(job)
        self.ledger.next_job(kind, lambda: False)
        return job

    def reports(self) -> list[tuple[Result, tuple[int, ...]]]:
        return [(report.result, report.bad) for report in self.ledger.take_reports()]


def before(owner: object, method: str, action: Callable[[], object]) -> list[object]:
    """Run `action` before each call of the method, as another thread could. The list collects its results."""
    real, results = getattr(owner, method), []

    def call(*arguments):
        results.append(action())
        return real(*arguments)

    setattr(owner, method, call)
    return results

"""Reads each stored block back, also if no request has hit it. Ranks of its own load the blocks, so every format works.

An epoch stands for the weights with which an engine has first used it. So does the salt of an adapter without files.
All objects under that epoch and salt must have the marks of just these weights, so no object has mixed marks.
"""

import hashlib
import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Container, Iterator

import numpy
from vllm.v1.core.sched.output import SchedulerOutput

from kvledger.identity.adapters import Adapters
from kvledger.keys import KeySpace
from kvledger.protocol import Job, Kind, StepPlan
from tests.simulated.generated.client import Client
from tests.simulated.generated.story import TENSOR_ADAPTER, Finding
from tests.simulated.published.engine import IDLE_PAUSE_S, REQUEST_LIMIT_S, Engine, Rank, child_of, start_ranks
from tests.simulated.published.marks import Span
from tests.simulated.published.model import Model
from tests.simulated.published.order import plans_of

HASH_BYTES = 16
"""A block's name begins with vLLM's hash, which has at least so many bytes."""
BLOCKS_PER_LOAD = 64
REMOVAL_S = 10.0
Contents = dict[bytes, tuple[int, int, numpy.ndarray, int]]
"""By the beginning of a name: the turn, its tokens up to the end of the block, their digests, and its adapter's checksum."""


class Audit:
    def __init__(self, model: Model, keys: KeySpace) -> None:
        self.seen: Counter[str] = Counter()
        self._model, self._keys = model, keys
        self._written_back: set[bytes] = set()
        self._ranks = start_ranks(model, instance_id="audit")
        self._job_ids = itertools.count(1)
        self._adapters = Adapters()
        self._jobs: dict[tuple[int, int], Job] = {}
        self._cancelled: set[tuple[int, int]] = set()
        self._last_load: Job | None = None
        self._epochs = {"": 0}
        self._salts: dict[bytes, int] = {}
        """Both have the checksums of `Weights`."""
        self._salts_for_files: dict[int, set[bytes]] = defaultdict(set)
        """By adapter. After a reset, an engine may name an adapter with files by its content in the ranks."""

    def note(self, number: int, engine: Engine, output: SchedulerOutput) -> None:
        """Notes the blocks that a step tells its ranks to save."""
        (plan,) = plans_of(output)
        self._jobs |= {(number, job.job_id): job for job in plan.jobs if job.kind is Kind.STORE}
        self._cancelled |= {(number, job_id) for job_id in plan.cancelled}
        side = child_of(engine.scheduler.connector).scheduler_side
        weights = engine.runner.weights
        if plan.forward:
            self._epochs.setdefault(side._ledger.epoch, weights.model)
        for job in plan.jobs:
            self._epochs.setdefault(job.epoch, weights.model)
            self._count_write_back(job)
            self._last_load = job if job.kind is Kind.LOAD else self._last_load
        for new in output.scheduled_new_reqs:
            if not (salt := side._weights.adapters.salt(new.lora_request)):
                continue
            if new.lora_request.lora_int_id == TENSOR_ADAPTER:
                self._salts.setdefault(salt, weights.adapters[TENSOR_ADAPTER])
            else:
                self._salts_for_files[new.lora_request.lora_int_id].add(salt)

    def _count_write_back(self, job: Job) -> None:
        if job.is_write_back:
            self._written_back.update(job.hashes)
            self.seen["write-back: blocks from the free queue"] += len(job.hashes)
        elif job.kind is Kind.LOAD:
            self.seen["write-back: blocks loaded later"] += len(self._written_back.intersection(job.hashes))

    def check(self, clients: list[Client], *, may_refuse: Container[int], may_lose: bool) -> int:
        """Returns the number of blocks that were saved since the last check. The engines must be idle.

        The engines of `may_refuse` had a reason to cancel saves, and a write-back yields to requests. If the store has
        such a block, it must be right all the same.
        """
        contents = self._contents(clients)
        owed: dict[str, dict[bytes, None]] = defaultdict(dict)
        doubtful: dict[str, dict[bytes, None]] = defaultdict(dict)
        for (engine, job_id), job in self._jobs.items():
            is_refused = (engine in may_refuse or job.is_write_back) and (engine, job_id) in self._cancelled
            self.seen["write-back: cancelled jobs"] += is_refused and job.is_write_back
            names = doubtful if may_lose or is_refused else owed
            names[job.epoch] |= dict.fromkeys(job.hashes)
        self._jobs.clear()
        self._cancelled.clear()
        found = sum(self._read(list(names), epoch, contents, is_owed=True) for epoch, names in owed.items())
        return found + sum(self._read(list(names), epoch, contents, is_owed=False) for epoch, names in doubtful.items())

    def check_last_load_is_removed(self) -> None:
        """The request of the last load has shown NaN. The ranks remove its objects in the background."""
        load, deadline = self._last_load, time.monotonic() + REMOVAL_S
        loads = [{block: name} for block, name in enumerate(load.hashes[-BLOCKS_PER_LOAD:], 1)]
        while any(self._load(rank, loads, load.epoch) for rank in self._ranks):
            if time.monotonic() > deadline:
                raise Finding("suspect KV", "a request has computed NaN on its load, and those blocks still load")
        self.seen["hits: removed after NaN"] += 1

    def _contents(self, clients: list[Client]) -> Contents:
        contents: Contents = {}
        for turn, client in enumerate(clients):
            for name, content in self.blocks_of(client):
                contents.setdefault(name, (turn, *content))
        return contents

    def blocks_of(self, client: Client) -> Iterator[tuple[bytes, tuple[int, numpy.ndarray, int]]]:
        """The beginning of each name that the request's blocks may have, with the rest of its entry in `Contents`."""
        salts = self._salts
        if client.turn.adapter != TENSOR_ADAPTER:
            of_files = self._adapters.salt(client.request.lora_request)
            salts = dict.fromkeys([of_files, *self._salts_for_files[client.turn.adapter]], 0)
        for salt, adapter in salts.items():
            for block_hash, (stop, digests) in client.contents.items():
                name = hashlib.sha256(salt + block_hash).digest() if salt else block_hash
                yield name[:HASH_BYTES], (stop, digests, adapter)

    def _read(self, names: list[bytes], epoch: str, contents: Contents, *, is_owed: bool) -> int:
        found = set()
        for start in range(0, len(names), BLOCKS_PER_LOAD):
            batch = dict(enumerate(names[start : start + BLOCKS_PER_LOAD], 1))
            # A load may end at its first missing block.
            loads = [batch] if is_owed else [{block: name} for block, name in batch.items()]
            for number, rank in enumerate(self._ranks):
                loaded = self._load(rank, loads, epoch)
                if is_owed and not loaded:
                    raise Finding(
                        "lost save", f"saved blocks do not load: {rank.connector.rank_side.snapshot().faults}"
                    )
                for block, name in loaded.items():
                    turn, stop, digests, adapter = contents[name[:HASH_BYTES]]
                    group = self._keys.group_of(name)
                    span = Span.in_block(group, block, self._model.block_tokens[group], stop, digests)
                    if place := rank.cache.wrong(span, [self._epochs[epoch] + adapter]):
                        raise Finding("wrong KV", f"stored for {stop} tokens of turn {turn}: rank {number}, {place}")
                found.update(loaded.values())
        return len(found)

    def _load(self, rank: Rank, loads: list[dict[int, bytes]], epoch: str) -> dict[int, bytes]:
        """Each load has the names for some blocks. Returns those of the loads that have succeeded."""
        side = rank.connector.rank_side
        waiting = {next(self._job_ids): load for load in loads}
        jobs = tuple(
            Job(job_id, Kind.LOAD, job_id, tuple(load), tuple(load.values()), reply_to=str(job_id), epoch=epoch)
            for job_id, load in waiting.items()
        )
        rank.cache.spoil([block for load in loads for block in load])
        side.bind(StepPlan(namespace=self._keys.agreement, jobs=jobs, forward=False))
        side.start_loads()
        deadline = time.monotonic() + REQUEST_LIMIT_S
        loaded: dict[int, bytes] = {}
        while waiting:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the audit's load has not ended after {REQUEST_LIMIT_S} s")
            time.sleep(IDLE_PAUSE_S)
            for report in side.collect().reports:
                load = waiting.pop(report.job_id)
                if not report.bad:
                    loaded |= load
        return loaded

"""Reads each stored block back, also if no request has hit it. Ranks of its own load the blocks, so every format works."""

import itertools
import time

import numpy
from vllm.v1.core.sched.output import SchedulerOutput

from kvledger.keys import KeySpace
from kvledger.metadata import LedgerMetadata
from kvledger.protocol import Job, Kind, StepPlan
from tests.generated.client import Client
from tests.generated.story import Finding
from tests.published.engine import IDLE_PAUSE_S, REQUEST_LIMIT_S, Rank, start_ranks
from tests.published.marks import Span
from tests.published.model import Model

HASH_BYTES = 32
"""A block's name begins with vLLM's hash."""
BLOCKS_PER_LOAD = 64


class Audit:
    def __init__(self, model: Model, keys: KeySpace) -> None:
        self._model, self._keys = model, keys
        self._ranks = start_ranks(model)
        self._job_ids = itertools.count(1)
        self._saved: dict[bytes, None] = {}

    def note(self, output: SchedulerOutput) -> None:
        """Notes the blocks that a step tells its ranks to save."""
        metadata = output.kv_connector_metadata
        for part in getattr(metadata, "metadata", [metadata]):
            for job in part.plan.jobs if isinstance(part, LedgerMetadata) else ():
                if job.kind is Kind.STORE:
                    self._saved |= dict.fromkeys(job.hashes)

    def check(self, clients: list[Client]) -> int:
        """Returns the number of blocks that were saved since the last check. The engines must be idle."""
        contents: dict[bytes, tuple[int, int, numpy.ndarray]] = {}
        for turn, client in enumerate(clients):
            for count, block_hash in enumerate(client.request.block_hashes, 1):
                contents.setdefault(block_hash, (turn, count * self._model.hash_tokens, client.script.digests))
        names, self._saved = list(self._saved), {}
        for start in range(0, len(names), BLOCKS_PER_LOAD):
            batch = dict(enumerate(names[start : start + BLOCKS_PER_LOAD], 1))
            for number, rank in enumerate(self._ranks):
                self._load(rank, batch)
                for block, name in batch.items():
                    turn, stop, digests = contents[name[:HASH_BYTES]]
                    group = self._keys.group_of(name)
                    span = Span.in_block(group, block, self._model.block_tokens[group], stop, digests)
                    if place := rank.cache.wrong(span):
                        raise Finding("wrong KV", f"stored for {stop} tokens of turn {turn}: rank {number}, {place}")
        return len(names)

    def _load(self, rank: Rank, batch: dict[int, bytes]) -> None:
        job_id, side = next(self._job_ids), rank.connector.rank_side
        job = Job(job_id, Kind.LOAD, job_id, tuple(batch), tuple(batch.values()), reply_to=str(job_id))
        rank.cache.spoil(list(batch))
        side.bind(StepPlan(namespace=self._keys.agreement, jobs=(job,), forward=False))
        side.start_loads()
        deadline = time.monotonic() + REQUEST_LIMIT_S
        while not (reports := side.collect().reports):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the audit's load has not ended after {REQUEST_LIMIT_S} s")
            time.sleep(IDLE_PAUSE_S)
        if reports[0].bad:
            raise Finding("lost save", f"{len(reports[0].bad)} saved blocks do not load: {side.snapshot().faults}")

"""Writes real records of vLLM's requests, whose hits come from a plain LRU. So thousands of long prompts take seconds."""

import json
import random
from collections import OrderedDict
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from kvledger.runtime.faults import Faults
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.request_log import prefills
from kvledger.scheduler.request_log.requests import RequestLog
from kvledger.scheduler.request_state import RequestState
from kvledger.scheduler.sources import Sources
from kvledger_conformance.engine.compat import make_hasher
from tests.support import plans
from tests.support.commands import kvledger
from tests.support.contexts import make_context
from tests.support.limits import HANG_S

PARAMS = SamplingParams(max_tokens=4096)


class RecordedFleet:
    """Two engines take turns. A request arrives each 10 s."""

    def __init__(self, directory, *, block=16, store_tokens=1 << 40, saves_answers=False, key=bytes(32)):
        self.directory = directory
        self.chance = random.Random(0)
        self.computed = 0
        self.faults = Faults("test")
        self._block = block
        self._room = store_tokens // block
        self._saves_answers = saves_answers
        self._store = OrderedDict()
        self._hasher = make_hasher(block)
        self._served = 0
        self._saved = 0
        self._records = [self._record(key), self._record(key)]

    def _record(self, key):
        plan = replace(plans.make_plan(plans.full(block_size=self._block)), max_blocks_per_request=8192)
        turns = SimpleNamespace(decoded=self._saves_answers, of=lambda *_: None)
        described = prefills.Prefills(plan, SimpleNamespace(salt=lambda _: b""), lambda _: self._saved)
        context = make_context(plan=plan)
        context.faults = self.faults
        return RequestLog(self.directory, context, turns, None, described, lambda: key)

    def text(self, least, most=None):
        return self.chance.choices(range(1000, 150_000), k=self.chance.randint(least, most or least))

    def forget(self):
        self._store.clear()

    def serve(
        self, prompt, answer=(7,), *, salt=None, adapter=None, epoch="", may_save=True, queued_s=0, seconds=1, **account
    ):
        """`account` replaces fields of the request's `Sources`."""
        now = 1.8e9 + 10 * self._served
        lora = adapter and LoRARequest(adapter, 1, adapter)
        request = Request(
            "r", prompt, PARAMS, None, arrival_time=now, lora_request=lora, cache_salt=salt, block_hasher=self._hasher
        )
        request.append_output_token_ids(list(answer))
        request.num_computed_tokens = request.num_tokens - 1
        self._saved = may_save * (request.num_tokens if self._saves_answers else len(prompt))
        hit = self._use([(epoch, block) for block in request.block_hashes], len(prompt))
        reason = Reason.FULL_HIT if hit + self._block >= len(prompt) else Reason.NOT_STORED
        state = RequestState(request)
        admitted_at = now + queued_s
        sources = Sources(len(prompt), 0, hit, reason, stored=hit, admitted_at=admitted_at, hit=hit)
        state.sources = replace(sources, **account)
        with mock.patch.object(prefills, "time", SimpleNamespace(time=lambda: admitted_at + seconds)):
            self._records[self._served % 2].add(request, request.block_hashes, epoch, state)
        self._served += 1
        self.computed += len(prompt) - state.sources.hit
        return state.sources.hit

    def _use(self, blocks, prompt_tokens):
        most = (prompt_tokens - 1) // self._block
        hit = next((index for index in range(most) if blocks[index] not in self._store), most)
        for block in reversed(blocks[: self._saved // self._block]):
            self._store[block] = self._store.pop(block, None)
        while len(self._store) > self._room:
            self._store.popitem(last=False)
        return hit * self._block

    def close(self):
        for record in self._records:
            record.close()
            record._thread.join(HANG_S)
        assert self.faults.counts() == {}

    def explain(self, *flags):
        self.close()
        report = json.loads(kvledger("explain", str(self.directory), "--json", *flags).stdout)
        assert sum(row["tokens"] for row in report["causes"]) == report["computed_tokens"] == self.computed
        return report

"""Turns finished requests into the lines of a trace. The scheduler only queues them, and never waits for the disk."""

import functools
import math
import random
import secrets
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from kvledger.runtime.clock import real_time
from kvledger.scheduler.context import Context
from kvledger.scheduler.conversations.turns import Turn, Turns
from kvledger.scheduler.request_log.facts import EngineFacts
from kvledger.scheduler.request_log.files import LogFiles
from kvledger.scheduler.request_log.format import BLOCK_TOKENS, Facts, Line
from kvledger.scheduler.request_log.ids import HASH_BYTES, ID_BITS, Ids, joined
from kvledger.scheduler.request_log.prefills import Noted, Prefills, tokens_with_kv
from kvledger.scheduler.request_state import RequestState

if TYPE_CHECKING:
    from vllm.v1.request import Request

WRITE_EVERY_S = 1.0
FACTS_EVERY_S = 60.0
CLOSE_WAIT_S = 1.0
MOST_WAITING = 1 << 14
EXAMPLES = 8
SHORT_CONTEXT = 32_768
"""With a shorter context, each block gets an id, because few prompts would have many times 512 tokens."""


class _Finished(msgspec.Struct, gc=False):
    arrived_at: float
    prompt_tokens: int
    output_tokens: int
    hashes: bytes
    epoch: str
    noted: Noted | None


class RequestLog:
    """`current_key` gives the key that the engines share."""

    def __init__(
        self,
        directory: Path,
        context: Context,
        turns: Turns,
        facts: EngineFacts,
        prefills: Prefills,
        current_key: Callable[[], bytes],
    ) -> None:
        plan, keys = context.plan, context.keys
        self._prefills = prefills
        self._labels = context.labels
        self._current_key = current_key
        self._key = current_key()
        self._ids_of = functools.lru_cache(maxsize=2)(Ids)
        self._ids_of(self._key, keys.prefix())  # its imports would otherwise delay a step
        self._directory = directory
        self._keys = keys
        self._turns = turns
        self._engine_facts = facts
        self._faults = context.faults
        self._engine = secrets.token_hex(4)
        self._chance = random.Random()  # vLLM seeds the global generator alike in all engines
        self._files = LogFiles(directory, self._engine)
        is_short = plan.max_blocks_per_request * plan.order.tokens < SHORT_CONTEXT
        self._block_tokens = plan.hit_unit * (1 if is_short else math.ceil(BLOCK_TOKENS / plan.hit_unit))
        self._hashes_in_block = self._block_tokens // plan.hash_block_size
        self._waiting: deque[_Finished] = deque()
        self._examples: deque[tuple[Turn, str]] = deque(maxlen=EXAMPLES)
        """Recent turns whose objects can be measured, with their epochs."""
        self._writes_back = context.writes_back
        self._old_examples: dict[int, tuple[Turn, str]] = {}
        self._writes = 0
        self._facts: Facts | None = None
        self._measure_at = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kvledger-request-log", daemon=True)
        self._thread.start()

    # -- the scheduler's thread ------------------------------------------------

    def add(self, request: "Request", hashes: Sequence[bytes] | None, epoch: str, state: RequestState) -> None:
        """`hashes` is None if the request shares no blocks. A request that has ended within its prompt is left out."""
        sources = state.sources
        prompt = sources.tokens if sources else request.num_prompt_tokens  # a streaming-input session's first input
        # A step may be in flight behind a stop token.
        computed = min(request.num_computed_tokens, tokens_with_kv(request))
        if computed < prompt:
            return
        if len(self._waiting) >= MOST_WAITING:
            meaning = f"requests are left out of record_dir = {self._directory}; check that disk"
            self._faults.record("record behind", meaning)
            return
        if len(self._waiting) < EXAMPLES // 2 and (turn := self._turns.of(state.turn, computed)) is not None:
            self._examples.append((turn, epoch))
        noted = None
        if sources:
            noted_hashes = request.block_hashes if hashes is None else hashes
            noted = self._prefills.note(request, sources, noted_hashes, self._key, self._labels.of(request))
        step = self._hashes_in_block
        blocks = (computed if self._turns.decoded else request.num_prompt_tokens) // self._block_tokens
        of_blocks = b"" if hashes is None else joined(hashes[step - 1 : blocks * step : step])
        self._waiting.append(
            _Finished(request.arrival_time, prompt, request.num_output_tokens, of_blocks, epoch, noted)
        )

    def close(self) -> None:
        self._closed.set()
        self._thread.join(CLOSE_WAIT_S)

    # -- the log's thread ---------------------------------------------------

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closed.wait(WRITE_EVERY_S)
            with self._faults.contained("the record of requests"):
                self._key = self._current_key()
                if self._waiting:
                    self._write()

    def _write(self) -> None:
        finished = [self._waiting.popleft() for _ in range(len(self._waiting))]
        lines: list[Line] = []
        for epoch, of_epoch in groupby(finished, lambda one: one.epoch):
            lines += self._lines(list(of_epoch), epoch)
        if self._has_measured() or self._files.begins_file:
            lines[0].facts = self._facts
        try:
            self._files.append(msgspec.json.Encoder().encode_lines(lines))
        except OSError as error:
            meaning = f"record_dir = {self._directory} takes no requests ({error}); free some space, or name another directory"
            self._faults.record("record not written", meaning, count=len(lines))

    def _has_measured(self) -> bool:
        examples = list(self._examples)
        if self._writes_back and examples:
            # The store gets a block long after its request. Each slot keeps an example twice as long as the previous slot.
            self._writes += 1
            self._old_examples[self._writes & -self._writes] = examples.pop()
            examples += self._old_examples.values()
        for example in examples if real_time() >= self._measure_at else ():
            if (facts := self._engine_facts.measure(*example)) is not None:
                self._facts = facts
                self._measure_at = real_time() + FACTS_EVERY_S
                return True
        if self._writes_back and self._facts is None:  # the readers need the policy before anything is stored
            self._facts = self._engine_facts.known()
            return True
        return False

    def _lines(self, finished: Sequence[_Finished], epoch: str) -> Iterator[Line]:
        keyed = self._ids_of(self._key, self._keys.prefix(epoch))
        noted = [one.noted for one in finished if one.noted]
        prefills = self._prefills.describe(noted, keyed)
        all_ids = keyed.of_blocks([one.hashes for one in finished]).tolist()
        first = 0
        for one in finished:
            ids = all_ids[first : first + len(one.hashes) // HASH_BYTES]
            first += len(ids)
            full = one.prompt_tokens // self._block_tokens
            of_prompt = ids[:full]
            while len(of_prompt) * self._block_tokens < one.prompt_tokens:  # the prompt's rest has no hash
                of_prompt.append(self._chance.getrandbits(ID_BITS))
            yield Line(
                timestamp=round(1000 * one.arrived_at),
                input_length=one.prompt_tokens,
                output_length=one.output_tokens,
                hash_ids=of_prompt,
                answer_ids=ids[full:],
                block_tokens=self._block_tokens,
                engine=self._engine,
                prefill=next(prefills) if one.noted else None,
                key=keyed.fingerprint,
            )

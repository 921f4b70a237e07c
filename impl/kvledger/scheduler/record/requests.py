"""Turns finished requests into the lines of a trace. The scheduler only queues them, and never waits for the disk."""

import hashlib
import math
import random
import secrets
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from kvledger.cache.groups import GroupPlan
from kvledger.clock import real_time
from kvledger.faults import Faults
from kvledger.keys import KeySpace, Note
from kvledger.scheduler.conversations.turns import Turn, Turns
from kvledger.scheduler.record.facts import EngineFacts
from kvledger.scheduler.record.files import RecordFiles
from kvledger.scheduler.request_state import RequestState
from kvledger.sizing.format import BLOCK_TOKENS, Facts, Line

WRITE_EVERY_S = 1.0
FACTS_EVERY_S = 60.0
CLOSE_WAIT_S = 1.0
MOST_WAITING = 1 << 14
EXAMPLES = 8
ID_BITS = 53
"""Programs that read JSON's numbers as floats keep so many bits."""
SHORT_CONTEXT = 32_768
"""With a shorter context, each block gets an id, because few prompts would have many times 512 tokens."""


class _Finished(NamedTuple):
    arrived_at: float
    prompt_tokens: int
    output_tokens: int
    hashes: Sequence[bytes]
    epoch: str


class RequestRecord:
    def __init__(
        self, directory: Path, plan: GroupPlan, keys: KeySpace, turns: Turns, facts: EngineFacts, faults: Faults
    ) -> None:
        self._directory = directory
        self._keys = keys
        self._turns = turns
        self._engine_facts = facts
        self._faults = faults
        self._engine = secrets.token_hex(4)
        self._chance = random.Random()  # vLLM seeds the global generator alike in all engines
        self._files = RecordFiles(directory, self._engine)
        is_short = plan.max_blocks_per_request * plan.order.tokens < SHORT_CONTEXT
        self._block_tokens = plan.hit_unit * (1 if is_short else math.ceil(BLOCK_TOKENS / plan.hit_unit))
        self._hashes_in_block = self._block_tokens // plan.hash_block_size
        self._waiting: deque[_Finished] = deque()
        self._examples: deque[tuple[Turn, str]] = deque(maxlen=EXAMPLES)
        """Recent turns whose objects can be measured, with their epochs."""
        self._facts: Facts | None = None
        self._measure_at = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kvledger-record", daemon=True)
        self._thread.start()

    # -- the scheduler's thread ------------------------------------------------

    def add(self, state: RequestState, hashes: Sequence[bytes] | None, epoch: str) -> None:
        """A request is left out if it shares no blocks, or if it has ended within its prompt."""
        request = state.request
        prompt, computed = request.num_prompt_tokens, request.num_computed_tokens
        if hashes is None or computed < prompt:
            return
        if len(self._waiting) >= MOST_WAITING:
            meaning = f"requests are left out of record_dir = {self._directory}; check that disk"
            self._faults.record("record behind", meaning)
            return
        if len(self._waiting) < EXAMPLES // 2 and (turn := self._turns.of(state.turn, computed)) is not None:
            self._examples.append((turn, epoch))
        step = self._hashes_in_block
        blocks = (computed if self._turns.decoded else prompt) // self._block_tokens
        of_blocks = hashes[step - 1 : blocks * step : step]
        self._waiting.append(_Finished(request.arrival_time, prompt, request.num_output_tokens, of_blocks, epoch))

    def close(self) -> None:
        self._closed.set()
        self._thread.join(CLOSE_WAIT_S)

    # -- the record's thread ---------------------------------------------------

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closed.wait(WRITE_EVERY_S)
            if self._waiting:
                with self._faults.contained("the record of requests"):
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
            meaning = (
                f"record_dir = {self._directory} takes no requests ({error}); free some room, or name another directory"
            )
            self._faults.record("record not written", meaning, count=len(lines))

    def _has_measured(self) -> bool:
        for example in list(self._examples) if real_time() >= self._measure_at else ():
            if (facts := self._engine_facts.measure(*example)) is not None:
                self._facts = facts
                self._measure_at = real_time() + FACTS_EVERY_S
                return True
        return False

    def _ids(self, hashes: Sequence[bytes], epoch: str) -> list[int]:
        """Engines that share hits get the same key. It depends on the secret, like the key of a note."""
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # other engines run without it

        if not hashes:
            return []
        (name,) = self._keys.note_keys(Note.FORK, [b"record"], epoch)
        # Equal hashes must give equal ids, which is just what ECB does.
        cipher = Cipher(algorithms.AES(hashlib.sha256(name.encode()).digest()), modes.ECB()).encryptor()
        blocks = b"".join([one[:16] for one in hashes])  # one block of AES each, whatever the hash function
        words = np.frombuffer(cipher.update(blocks), "<u8").reshape(len(hashes), -1)
        ids: list[int] = (words[:, 0] >> (64 - ID_BITS)).tolist()
        return ids

    def _lines(self, finished: Sequence[_Finished], epoch: str) -> Iterator[Line]:
        all_ids = self._ids([block for one in finished for block in one.hashes], epoch)
        first = 0
        for one in finished:
            ids = all_ids[first : first + len(one.hashes)]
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
            )

"""Sends the request of one turn, and disturbs it as the turn says. It waits for statuses, so a story repeats on any host."""

import itertools
from collections.abc import Iterator
from dataclasses import replace

import numpy
from vllm.v1.request import Request, RequestStatus

from tests.simulated.generated.inputs import UNUSED_TOKENS, compile_grammar, make_request
from tests.simulated.generated.pool import Pool
from tests.simulated.generated.story import WORDS, Text, Turn, first_input
from tests.simulated.published.engine import SAMPLED_TOKEN, SPARE_TOKENS, Engine
from tests.simulated.published.runner import Script

MOMENTS = {
    "queued": lambda _: True,
    "looked up": lambda client: client.request in client.engine.scheduler.deferred_waiting,
    "loading": lambda client: client.request.status is RequestStatus.WAITING_FOR_REMOTE_KVS,
    "loaded": lambda client: client.request.request_id in client.engine.scheduler.finished_recving_kv_req_ids,
    "prefill": lambda client: client.request.status is RequestStatus.RUNNING,
    "tail": lambda client: client.waits_with_tail(),
    "decoding": lambda client: client.runs_with(max(1, client.turn.answer // 2)),
    "last token": lambda client: client.runs_with(client.turn.answer - 1),
}
"""When a client hangs up, or an incident begins."""
SHORT_WAIT = (None,) * 4
"""The steps in which a grammar compiles, or a session's client thinks."""
_REQUEST_IDS = map(str, itertools.count())


class Client:
    def __init__(self, turn: Turn, text: Text, engine: Engine, pool: Pool, request_id: str | None = None) -> None:
        first = first_input(turn, text)
        self.turn = turn if first else replace(turn, streams=None)
        self.text, self.engine, self.pool = text, engine, pool
        self.first = first or text
        """The request's first input. Only a session has a second input."""
        self.aborted_in: str | None = None
        self.circle: tuple | None = None
        """`account.py` sets this when the request has ended. The first part says what the circle's engines have in common."""
        self.sibling_loads: list[int] = []
        """For each load of the second connector, how often the request was preempted before."""
        self.may_precede_check_of_copies = False
        """Whether its engine may not yet have compared the copies of its ranks when the request arrived."""
        self.contents: dict[bytes, tuple[int, numpy.ndarray]] = {}
        """For each hash that the request has ever had: its number of tokens, and the digests of these tokens."""
        self.script = self._script(self.first)
        self.answer = self.script.answer
        if first:
            self.script.continue_with(self._script(text), len(text.prompt))
        transfer = {"kvledger": turn.options} if turn.options else {}
        if turn.sibling or turn.sibling_sends:
            transfer["sibling"] = self
        opening = replace(self.turn, answer=len(self.first.reply))
        request_id = request_id or next(_REQUEST_IDS)
        self.request = make_request(engine.model, opening, self.first.prompt, self._hash, request_id, **transfer)
        engine.submit(self.request, self.script)
        self._later_steps = itertools.chain(self._compile_grammar(), self._stream())

    def _script(self, text: Text) -> Script:
        rest = [SAMPLED_TOKEN] * (UNUSED_TOKENS + SPARE_TOKENS)
        return Script([*text.prompt, *text.reply, *rest], self.turn.accepts, self.turn.variant)

    def _hash(self, request: Request) -> list[bytes]:
        hashes = self.engine.hasher(request)
        digests = self.script.at(len(request.prompt_token_ids)).digests
        for count, block_hash in enumerate(hashes, len(request.block_hashes) + 1):
            self.contents[block_hash] = count * self.engine.model.hash_tokens, digests
        return hashes

    @property
    def has_left(self) -> bool:
        """Whether vLLM has forgotten the request, so that its id is free again."""
        request_id = self.request.request_id
        is_in_flight = any(request_id in step.sampled for step in self.engine.in_flight)
        return request_id not in self.engine.scheduler.requests and not is_in_flight

    @property
    def was_cut_off(self) -> bool:
        has_bad_grammar = self.turn.grammar in ("rejects", "invalid")
        return bool(self.aborted_in) or (has_bad_grammar and self.request.status is RequestStatus.FINISHED_ERROR)

    @property
    def keeps_dropped_token(self) -> bool:
        """Whether the session's KV may have read the token that vLLM drops. vLLM rewinds neither a state nor a draft's KV."""
        model = self.engine.model
        return bool(self.turn.streams and (model.state_groups or model.config.num_prefill_lookahead_tokens))

    def may_read_dropped_token_of(self, session: "Client") -> bool:
        """vLLM can give a session's new block to a request with the same beginning, before kvledger evicts that block."""
        shared = session.first.prompt
        begins_alike = [*self.text.prompt, *self.text.reply][: len(shared)] == shared
        return session.keeps_dropped_token and session.engine is self.engine and begins_alike

    def runs_with(self, tokens: int) -> bool:
        return self.request.status is RequestStatus.RUNNING and self.request.num_output_tokens >= tokens

    def waits_with_tail(self) -> bool:
        """Whether no step is in flight, and only the tokens behind the prompt's last hash are left."""
        left = self.request.num_prompt_tokens - self.request.num_computed_tokens
        return self.runs_with(0) and not self.request.num_in_flight_tokens and left <= self.engine.model.hash_tokens

    def disturb(self) -> None:
        """Called between all steps."""
        turn, request = self.turn, self.request
        if not request.is_finished():
            next(self._later_steps, None)
        if request.is_finished():
            return
        if turn.churn and self.runs_with(0):
            self.pool.churn(turn.churn)
        if turn.preempted_after is not None and not request.num_preemptions:
            if self.runs_with(turn.preempted_after):
                self.pool.starved.add(request)
        elif turn.aborted and MOMENTS[turn.aborted](self):
            self.aborted_in = request.status.name
            self.engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)

    def _compile_grammar(self) -> Iterator[None]:
        if self.turn.grammar is None:
            return
        yield from SHORT_WAIT
        try:
            self.request.structured_output_request.grammar = compile_grammar(self.engine.model, self.turn.grammar)
        except RuntimeError as error:
            self.request.structured_output_request.grammar = error

    def _stream(self) -> Iterator[None]:
        """Sends the rest of a session's prompt, and then ends the session."""
        turn, scheduler = self.turn, self.engine.scheduler
        if turn.streams is None:
            return
        kept = len(self.first.prompt) + len(self.first.reply) - 1
        inputs = [(turn, self.text.prompt[kept:]), (Turn(), [WORDS.start])]
        if turn.streams == "too much":
            inputs.insert(0, (turn, [WORDS.start] * scheduler.max_model_len))
        for kind, tokens in inputs:
            if turn.streams != "at once":
                while self.request.status is not RequestStatus.WAITING_FOR_STREAMING_REQ:
                    yield
                yield from SHORT_WAIT
            scheduler.add_request(make_request(self.engine.model, kind, tokens, None, self.request.request_id))

"""What vLLM's GPU model runner reads, writes and samples in a step. Like that runner, it sees only the scheduler's output."""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy
from vllm.v1.core.sched.output import NewRequestData, SchedulerOutput

from tests.published.marks import NULL_BLOCK, MarkedCache, Span, digests
from tests.published.model import Model


@dataclass
class Answer:
    """What happened to a request."""

    hit_tokens: int | None = None
    """The tokens that the request found in a cache, before any preemption."""
    hit_blocks: list[tuple[int, int]] = field(default_factory=list)
    """Group and position of each block that the request had when it began to compute."""
    wrong: list[str] = field(default_factory=list)
    """Where a hit did not have a rank's own marks."""
    loaded: bool = False
    """Whether the request waited for a load."""
    tokens: int = 0
    """The number of tokens that it generated."""


class Script:
    """A request's prompt with all that the model will answer, and how many draft tokens its steps accept in turn."""

    def __init__(self, tokens: list[int], accepts: Sequence[int]) -> None:
        self.tokens = tokens
        self.digests = digests(tokens)
        self.accepts = itertools.cycle(accepts)
        self.answer = Answer()


@dataclass
class Running:
    """A request between its admission and its end or preemption."""

    script: Script
    tables: list[numpy.ndarray]
    """They only grow. The runner is not told when the scheduler frees a block."""
    hit_tokens: int
    prefill_tokens: int
    computed_tokens: int
    """With steps in flight, only the runner knows how many draft tokens were rejected."""


@dataclass
class Forward:
    """The work of one step, which is the same for all ranks."""

    hit_states: list[tuple[Answer, Span]] = field(default_factory=list)
    writes: list[Span] = field(default_factory=list)
    hit_tokens: list[tuple[Answer, Span]] = field(default_factory=list)
    """Attention reads after the writes, so a request can hit what another request computes in the same step."""
    sampled: dict[str, list[int]] = field(default_factory=dict)

    def run(self, rank: int, cache: MarkedCache) -> None:
        def check(hits: list[tuple[Answer, Span]]) -> None:
            for answer, span in hits:
                if place := cache.wrong(span):
                    answer.wrong.append(f"rank {rank}, {place}")

        check(self.hit_states)
        for span in self.writes:
            cache.write(span)
        check(self.hit_tokens)


class Runner:
    def __init__(self, model: Model, replay_tokens: int) -> None:
        self.scripts: dict[str, Script] = {}
        self.accepted_tokens = self.rejected_tokens = 0
        self._model = model
        self._replay_tokens = replay_tokens
        self._running: dict[str, Running] = {}

    def prepare(self, output: SchedulerOutput) -> Forward:
        forward = Forward()
        for request_id in output.finished_req_ids:
            self._running.pop(request_id, None)
        for new in output.scheduled_new_reqs:
            self._running[new.req_id] = self._admit(new, forward)
        cached = output.scheduled_cached_reqs
        for request_id, new_blocks in zip(cached.req_ids, cached.new_block_ids, strict=True):
            tables = self._running[request_id].tables
            for group, blocks in enumerate(new_blocks or ()):
                tables[group] = numpy.append(tables[group], numpy.array(blocks, dtype=int))
        forward.writes += self._checkpoints(output)
        for request_id, count in output.num_scheduled_tokens.items():
            drafts = len(output.scheduled_spec_decode_tokens.get(request_id, ()))
            forward.sampled[request_id] = self._compute(self._running[request_id], count, drafts, forward)
        return forward

    def _admit(self, new: NewRequestData, forward: Forward) -> Running:
        script = self.scripts[new.req_id]
        tables = [numpy.array(table, dtype=int) for table in new.block_ids]
        # DeepSeek V4.1 computes the end of a hit again, for windows that vLLM does not cache.
        # That replay leaves the hit's blocks as they are.
        hit = new.num_computed_tokens + (self._replay_tokens if new.replay_start else 0)
        blocks = []
        for group, size in self._model.block_tokens.items() if hit else ():
            blocks += [(group, at) for at in range(-(-hit // size)) if tables[group][at] != NULL_BLOCK]
            hits = forward.hit_states if group in self._model.state_groups else forward.hit_tokens
            hits.append((script.answer, Span(group, tables[group], 0, hit, script.digests)))
        if script.answer.hit_tokens is None:
            script.answer.hit_tokens, script.answer.hit_blocks = hit, blocks
        return Running(script, tables, hit, len(new.prefill_token_ids), new.num_computed_tokens)

    def _compute(self, request: Running, count: int, drafts: int, forward: Forward) -> list[int]:
        """Adds the writes of `count` tokens, of which the last are `drafts`. Returns the sampled tokens."""
        script, start = request.script, request.computed_tokens
        stop = start + count
        certain = stop - drafts
        is_padding = start < request.prefill_tokens  # vLLM pads a prompt's last token to the size of a decode step
        accepted = 0 if is_padding else min(drafts, next(script.accepts))
        self.accepted_tokens += accepted
        self.rejected_tokens += drafts - accepted
        right = request.computed_tokens = certain + accepted
        for group in self._model.block_tokens:
            table = request.tables[group]
            if group in self._model.state_groups:
                forward.writes += self._states(request, group, certain, right, stop)
                continue
            forward.writes.append(Span(group, table, max(start, request.hit_tokens), right, script.digests))
            if right < stop:
                forward.writes.append(Span(group, table, right, stop, None))
        return script.tokens[certain : right + 1] if certain >= request.prefill_tokens else []

    def _states(self, request: Running, group: int, certain: int, right: int, stop: int) -> Iterator[Span]:
        """The running state lies at the step's last position, and the state of each draft token lies one block further.

        If the accepted tokens reach a block's end, the runner then copies that state to its block (`postprocess_state`).
        """
        size, table = self._model.block_tokens[group], request.tables[group]
        for tokens, block in zip(range(certain, stop + 1), table[(stop - 1) // size :], strict=False):
            # A state without a hash can never hit, so it needs no whole mark.
            can_hit = tokens <= right and tokens % self._model.hash_tokens == 0
            yield Span.in_block(group, block, size, tokens, request.script.digests if can_hit else None)
        boundary = right // size * size
        if certain < stop and certain <= boundary:
            yield Span(group, table, 0, boundary, request.script.digests)

    def _checkpoints(self, output: SchedulerOutput) -> Iterator[Span]:
        """A step may write a state from within its tokens. From vLLM 0.36 on, that block is in no block table."""
        if not hasattr(output, "mamba_prefill_checkpoints"):
            yield from self._checkpoints_in_tables(output)
            return
        for group, by_request in (output.mamba_prefill_checkpoints or {}).items():
            for request_id, (offset, block) in by_request.items():
                request = self._running[request_id]
                tokens = request.computed_tokens + offset
                yield Span.in_block(group, block, self._model.block_tokens[group], tokens, request.script.digests)

    def _checkpoints_in_tables(self, output: SchedulerOutput) -> Iterator[Span]:
        for request_id, count in output.num_scheduled_tokens.items():
            request = self._running[request_id]
            for group in self._model.state_groups:
                size, table = self._model.block_tokens[group], request.tables[group]
                boundary = (request.computed_tokens + count - 1) // size * size
                if request.computed_tokens < boundary < request.prefill_tokens:
                    yield Span(group, table, 0, boundary, request.script.digests)

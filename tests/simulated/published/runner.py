"""What vLLM's GPU model runner reads, writes and samples in a step. Like that runner, it sees only the scheduler's output."""

import itertools
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

import numpy
from vllm.multimodal.inputs import MultiModalFeatureSpec
from vllm.v1.core.sched.output import NewRequestData, SchedulerOutput

from tests.simulated.published.marks import NAN, NULL_BLOCK, MarkedCache, Span, digests
from tests.simulated.published.model import Model

OTHER_KV = 1_000_003
"""Added to a digest, this gives an unrelated mark."""
WRONG = -OTHER_KV // 2
MIXED = -OTHER_KV // 3
"""The shifts of KV that was computed on wrong KV, and on KV of other weights."""


@dataclass(frozen=True)
class Weights:
    """Checksums of what the ranks hold. The start's weights and the adapters with files have the checksum 0."""

    model: int = 0
    adapters: dict[int, int] = field(default_factory=dict)

    def shift(self, adapter: int) -> int:
        return self.model + self.adapters.get(adapter, 0)


@dataclass
class Answer:
    """What happened to a request."""

    hit_tokens: int | None = None
    """The tokens that the request found in a cache, before any preemption."""
    hit_blocks: list[tuple[int, int]] = field(default_factory=list)
    """Group and position of each block that the request had when it began to compute."""
    wrong: list[str] = field(default_factory=list)
    """Where a hit did not have a rank's own marks."""
    is_mixed: bool = False
    """Whether the request has computed on KV or pictures of other weights. vLLM allows that after an update without a reset."""
    loaded: bool = False
    """Whether the request waited for a load."""
    shows_nan: bool = False
    tokens: int = 0
    """The number of tokens that it generated."""


class Script:
    """A request's prompt with all that the model will answer, and how many draft tokens its steps accept in turn."""

    def __init__(self, tokens: list[int], accepts: Sequence[int], variant: int = 0) -> None:
        """Another `variant`, such as an adapter, has other KV for the same tokens."""
        self.tokens = tokens
        self.digests = digests(tokens) + variant * OTHER_KV
        self.accepts = itertools.cycle(accepts)
        self.answer = Answer()
        self.sequel: Script | None = None
        self._sequel_prompt = 0

    def continue_with(self, sequel: "Script", prompt_tokens: int) -> None:
        """A streaming-input session follows `sequel` when its prompt has grown to so many tokens."""
        self.sequel = sequel
        self._sequel_prompt = prompt_tokens
        sequel.answer = self.answer

    def at(self, prompt_tokens: int) -> "Script":
        return self.sequel if self.sequel and prompt_tokens >= self._sequel_prompt else self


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
    adapter: int
    pictures: list[MultiModalFeatureSpec]
    shift: int
    """Of the weights in its first step, or `MIXED`."""
    is_wrong: bool = False
    """The request has computed on wrong KV, or in a step that failed. So all that it writes is wrong, too."""

    def mix(self) -> None:
        self.shift = MIXED
        self.script.answer.is_mixed = True


@dataclass
class Work:
    """What one request reads and writes in a step."""

    request: Running
    hit_states: list[Span] = field(default_factory=list)
    hit_tokens: list[Span] = field(default_factory=list)
    writes: list[Span] = field(default_factory=list)
    start: int = 0
    """The position of the step's first token."""
    tables: Sequence[numpy.ndarray] = ()
    """The request's tables in this step."""
    cached_shifts: Collection[int] = ()
    """What vLLM's own cache may hold once the weights have changed."""
    loaded: list[Span] = field(default_factory=list)
    """What kvledger has loaded, with the shift of the weights at the load's start."""
    wrong_shift: int = WRONG

    def check(self, hits: list[Span], rank: int, cache: MarkedCache) -> None:
        for span in hits:
            place = cache.wrong(span, [span.shift])
            if place and self.cached_shifts:
                self.request.mix()
                place = cache.wrong(span, self.cached_shifts)
            if place:
                self._note_wrong(f"rank {rank}, {place}")

    def check_load(self, rank: int, cache: MarkedCache) -> None:
        for span in self.loaded:
            if place := cache.wrong(span, [span.shift]):
                self._note_wrong(f"loaded into rank {rank}, {place}")

    def _note_wrong(self, place: str) -> None:
        self.request.script.answer.wrong.append(place)
        self.request.is_wrong = True

    def write(self, cache: MarkedCache) -> None:
        shift = self.wrong_shift if self.request.is_wrong else self.request.shift
        for span in self.writes:
            cache.write(span._replace(shift=shift) if shift else span)


@dataclass
class Forward:
    """The work of one step, which is the same for all ranks."""

    work: dict[str, Work] = field(default_factory=dict)
    sampled: dict[str, list[int]] = field(default_factory=dict)

    def fail(self) -> None:
        """vLLM will use nothing of this step, so its hits do not count."""
        for work in self.work.values():
            work.request.is_wrong = True
            work.hit_states.clear()
            work.hit_tokens.clear()
            work.loaded.clear()

    def run(self, rank: int, cache: MarkedCache) -> None:
        """Attention reads after the writes, so a request can hit what another request computes in the same step."""
        for work in self.work.values():
            work.check_load(rank, cache)
            work.check(work.hit_states, rank, cache)
        for work in self.work.values():
            work.write(cache)
        for work in self.work.values():
            work.check(work.hit_tokens, rank, cache)
            if work.hit_tokens and (work.request.is_wrong or work.request.shift == MIXED):
                work.write(cache)


class Runner:
    def __init__(self, model: Model, replay_tokens: int) -> None:
        self.scripts: dict[str, Script] = {}
        self.accepted_tokens = self.rejected_tokens = 0
        self.weights = Weights()
        self.has_nan = False
        """Once a request has computed NaN, so does each request that reads wrong KV."""
        self.nan_answers: list[Answer] = []
        """The requests with these answers compute NaN from their next step on."""
        self.shows_nan = False
        """Whether NaN reaches the hidden states. Otherwise it is only in the cache."""
        self._model = model
        self._replay_tokens = replay_tokens
        self._running: dict[str, Running] = {}
        self._history = [self.weights]
        self._loads: dict[str, tuple[Sequence[int], Weights]] = {}
        self._encoded: dict[str, int] = {}
        """By picture: the weights that have made its entry in the encoder cache."""

    def begin_load(self, request_id: str, blocks: Sequence[int]) -> None:
        self._loads[request_id] = blocks, self.weights

    def forget_load(self, request_id: str) -> None:
        self._loads.pop(request_id, None)

    def prepare(self, output: SchedulerOutput) -> Forward:
        forward = Forward()
        if self.weights not in self._history:
            self._history.append(self.weights)
        for request_id in output.finished_req_ids:
            self._running.pop(request_id, None)
            self.forget_load(request_id)
        for new in output.scheduled_new_reqs:
            forward.work[new.req_id] = self._admit(new)
        cached = output.scheduled_cached_reqs
        for request_id, new_blocks in zip(cached.req_ids, cached.new_block_ids, strict=True):
            forward.work[request_id] = Work(self._running[request_id])
            tables = self._running[request_id].tables
            for group, blocks in enumerate(new_blocks or ()):
                tables[group] = numpy.append(tables[group], numpy.array(blocks, dtype=int))
        for request_id, span in self._checkpoints(output):
            forward.work[request_id].writes.append(span)
        self._encode(output)
        for request_id, count in output.num_scheduled_tokens.items():
            drafts = len(output.scheduled_spec_decode_tokens.get(request_id, ()))
            forward.sampled[request_id] = self._compute(forward.work[request_id], count, drafts)
        self._spread_nan(forward)
        return forward

    def _spread_nan(self, forward: Forward) -> None:
        for work in forward.work.values():
            if any(work.request.script.answer is answer for answer in self.nan_answers):
                work.request.is_wrong = self.has_nan = True
        for work in forward.work.values() if self.has_nan else ():
            work.wrong_shift = NAN

    def nan_in_output(self, forward: Forward) -> dict[str, int]:
        """What kvledger's search in a real runner would add to the step's output."""
        shows = self.has_nan and self.shows_nan  # the request that should compute NaN may never run
        with_nan = [name for name, work in forward.work.items() if work.request.is_wrong and shows]
        for name in with_nan:
            forward.work[name].request.script.answer.shows_nan = True
        return dict.fromkeys(with_nan, 1)

    def _admit(self, new: NewRequestData) -> Work:
        script = self.scripts[new.req_id].at(len(new.prompt_token_ids))
        tables = [numpy.array(table, dtype=int) for table in new.block_ids]
        # DeepSeek V4.1 computes the end of a hit again, for windows that vLLM does not cache.
        # That replay leaves the hit's blocks as they are.
        hit = max(new.num_computed_tokens, new.replay_start + self._replay_tokens if new.replay_start else 0)
        adapter = new.lora_request.lora_int_id if new.lora_request else 0
        shift = self.weights.shift(adapter)
        prefill = len(new.prefill_token_ids)
        request = Running(script, tables, hit, prefill, new.num_computed_tokens, adapter, new.mm_features, shift)
        self._running[new.req_id] = request
        work = Work(request)
        blocks = []
        for group, size in self._model.block_tokens.items() if hit else ():
            blocks += [(group, at) for at in range(-(-hit // size)) if tables[group][at] != NULL_BLOCK]
            hits = work.hit_states if group in self._model.state_groups else work.hit_tokens
            hits.append(Span(group, tables[group], 0, hit, script.digests, shift))
        if script.answer.hit_tokens is None:
            script.answer.hit_tokens, script.answer.hit_blocks = hit, blocks
        if len(self._history) > 1:
            work.cached_shifts = {MIXED, *(weights.shift(adapter) for weights in self._history)}
            if new.req_id in self._loads:
                work.loaded = list(self._loaded(work, *self._loads[new.req_id]))
        self.forget_load(new.req_id)
        return work

    def _loaded(self, work: Work, blocks: Sequence[int], weights: Weights) -> Iterator[Span]:
        for span in work.hit_states + work.hit_tokens:
            table = numpy.where(numpy.isin(span.table, blocks), span.table, NULL_BLOCK)
            last_block = table[(span.stop - 1) // self._model.block_tokens[span.group]]
            if last_block != NULL_BLOCK or span.group not in self._model.state_groups:
                yield span._replace(table=table, shift=weights.shift(work.request.adapter))

    def _encode(self, output: SchedulerOutput) -> None:
        for request_id, numbers in output.scheduled_encoder_inputs.items():
            for number in numbers:
                self._encoded[self._running[request_id].pictures[number].identifier] = self.weights.model

    def _reads_old_picture(self, request: Running, start: int, stop: int) -> bool:
        for picture in request.pictures:
            place = picture.mm_position
            is_read = max(start, place.offset) < min(stop, place.offset + place.length)
            if is_read and self._encoded.get(picture.identifier, self.weights.model) != self.weights.model:
                return True
        return False

    def _compute(self, work: Work, count: int, drafts: int) -> list[int]:
        """Adds the writes of `count` tokens, of which the last are `drafts`. Returns the sampled tokens."""
        request = work.request
        script, start = request.script, request.computed_tokens
        work.start = start
        work.tables = tuple(request.tables)
        stop = start + count
        if request.shift != self.weights.shift(request.adapter) or self._reads_old_picture(request, start, stop):
            request.mix()
        certain = stop - drafts
        is_padding = start < request.prefill_tokens  # vLLM pads a prompt's last token to the size of a decode step
        accepted = 0 if is_padding else min(drafts, next(script.accepts))
        self.accepted_tokens += accepted
        self.rejected_tokens += drafts - accepted
        right = request.computed_tokens = certain + accepted
        for group in self._model.block_tokens:
            table = request.tables[group]
            if group in self._model.state_groups:
                work.writes += self._states(request, group, certain, right, stop)
                continue
            work.writes.append(Span(group, table, max(start, request.hit_tokens), right, script.digests))
            if right < stop:
                work.writes.append(Span(group, table, right, stop, None))
        return script.tokens[certain : right + 1] if certain >= request.prefill_tokens else []

    def _states(self, request: Running, group: int, certain: int, right: int, stop: int) -> Iterator[Span]:
        """The running state lies at the step's last position, and the state of each draft token lies one block further.

        If the accepted tokens reach a block's end, the runner then copies that state to its block (`postprocess_state`).
        """
        size, table = self._model.block_tokens[group], request.tables[group]
        for tokens, block in zip(range(certain, stop + 1), table[(stop - 1) // size :], strict=False):
            # A state without a hash can never hit, so it needs no whole mark. But a session may go on from any state.
            can_hit = tokens <= right and (tokens % self._model.hash_tokens == 0 or request.script.sequel is not None)
            yield Span.in_block(group, block, size, tokens, request.script.digests if can_hit else None)
        boundary = right // size * size
        if certain < stop and certain <= boundary:
            yield Span(group, table, 0, boundary, request.script.digests)

    def _checkpoints(self, output: SchedulerOutput) -> Iterator[tuple[str, Span]]:
        """A step may write a state from within its tokens. From vLLM 0.36 on, that block is in no block table."""
        if not hasattr(output, "mamba_prefill_checkpoints"):
            yield from self._checkpoints_in_tables(output)
            return
        for group, by_request in (output.mamba_prefill_checkpoints or {}).items():
            for request_id, (offset, block) in by_request.items():
                request = self._running[request_id]
                tokens = request.computed_tokens + offset
                size = self._model.block_tokens[group]
                yield request_id, Span.in_block(group, block, size, tokens, request.script.digests)

    def _checkpoints_in_tables(self, output: SchedulerOutput) -> Iterator[tuple[str, Span]]:
        for request_id, count in output.num_scheduled_tokens.items():
            request = self._running[request_id]
            for group in self._model.state_groups:
                size, table = self._model.block_tokens[group], request.tables[group]
                boundary = (request.computed_tokens + count - 1) // size * size
                if request.computed_tokens < boundary < request.prefill_tokens:
                    yield request_id, Span(group, table, 0, boundary, request.script.digests)

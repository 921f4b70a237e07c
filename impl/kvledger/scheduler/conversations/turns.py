"""Which states a request has read and written. Positions count tokens from the prompt's beginning."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.identity.names import BlockNames, tail_names
from kvledger.scheduler.request_options import Options

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """The first `tokens` tokens of a request. `hashes` and `names` are those of `BlockNames`."""

    plan: GroupPlan
    hashes: Sequence[bytes]
    names: Sequence[bytes]
    tokens: int
    resumed: int = 0
    """Where the request's hit ended, whichever cache gave the hit."""
    ends: tuple[int, ...] = ()
    """Where vLLM may have recorded a state of the prompt's end or of the answer's end, ascending."""
    forks: tuple[int, ...] = ()
    """Where other requests are known to resume, too."""

    def hash_at(self, position: int) -> bytes:
        return self.hashes[position // self.plan.hash_block_size - 1]

    def state_at(self, position: int) -> list[bytes]:
        """The blocks that only a hit with this end needs. Within a block, these are the tails of all groups."""
        if position % self.plan.order.tokens:
            return tail_names(self.plan, self.hashes, position) if self.plan.tail_unit else []
        return [self.names[index] for index in self._indices_at(position)]

    def _indices_at(self, position: int) -> list[int]:
        return [index for index in self.plan.seen_back(self.plan.hit(position)) if index < len(self.names)]

    def used(self) -> list[bytes]:
        """The blocks of full attention, and the states that the request has read or written, in the prompt's order."""
        names = self.names[: self.plan.hit(self.tokens)]
        if not self.plan.slides:
            return list(names)
        indices, tails = set(self.plan.always_seen(len(names))), []
        for position in sorted({self.resumed, *self.ends, *self.forks}):
            if position % self.plan.order.tokens:
                tails += self.state_at(position)
            else:
                indices.update(self._indices_at(position))
        return [*(names[index] for index in sorted(indices)), *tails]


class Turns:
    """Follows the requests of one engine. `decoded` says whether the engine stores answers, too."""

    def __init__(self, plan: GroupPlan, names: BlockNames, options: Options, *, decoded: bool) -> None:
        self._plan = plan
        self._names = names
        self._options = options
        self._decoded = decoded
        self._resumed: dict[str, int] = {}

    def begin_step(self, output: "SchedulerOutput") -> None:
        if self._plan.slides:
            for new in output.scheduled_new_reqs:
                self._resumed.setdefault(new.req_id, new.num_computed_tokens)

    def ended(self, request_id: str) -> None:
        self._resumed.pop(request_id, None)

    def ask_for_shared_state(self, request: "Request", hit_tokens: int) -> None:
        """Let vLLM record a state where the client says that a shared prefix ends. vLLM takes one such position."""
        if self._plan.slides and (position := self._shared(request)) > hit_tokens:
            request.shared_prefix_boundary = position

    def _shared(self, request: "Request") -> int:
        """The last block's end that depends only on shared tokens. A draft model reads tokens behind a block."""
        tokens = min(self._options.of(request).shared_prefix_tokens, request.num_prompt_tokens)
        return self._floor(tokens - self._plan.ahead)

    def _floor(self, tokens: int) -> int:
        return self._plan.end(self._plan.hit(max(0, tokens)))

    def answer_end(self, request: "Request") -> int:
        """Where the last state of an answer may lie. Steps in flight do not count, and a draft must know its next tokens."""
        plan = self._plan
        computed = request.num_computed_tokens - request.num_in_flight_tokens - max(0, plan.ahead - 1)
        hashed = len(request.block_hashes) * plan.hash_block_size
        return self._floor(min(computed, request.num_tokens - plan.ahead, hashed))

    def of(self, request: "Request", tokens: int) -> Turn | None:
        """The request's first `tokens` tokens, as far as this engine stores such tokens. None if they have no names."""
        plan, hashes, names = self._plan, self._names.hashes(request), self._names.of(request)
        if hashes is None or names is None:
            return None
        stored = request.num_tokens if self._decoded else request.num_prompt_tokens
        tokens = min(tokens, stored, len(hashes) * plan.hash_block_size)
        if not plan.slides:
            return Turn(plan=plan, hashes=hashes, names=names, tokens=tokens)

        def within(*positions: int) -> tuple[int, ...]:
            return tuple(sorted({position for position in positions if 0 < position <= tokens}))

        resumed = plan.longest_hit(self._resumed.get(request.request_id, 0))
        ends = within(*self._prompt_ends(request), self.answer_end(request) if self._decoded else 0)
        junction = self._floor(request.shared_prefix_boundary)
        kept = ends if self._options.of(request).keep else ()  # a soft pin does not stop a removal
        forks = within(junction if junction > resumed else 0, self._shared(request), *kept)
        resumed = resumed if resumed <= tokens else 0
        return Turn(plan=plan, hashes=hashes, names=names, tokens=tokens, resumed=resumed, ends=ends, forks=forks)

    def _prompt_ends(self, request: "Request") -> list[int]:
        """vLLM's releases differ in where they record a prompt's state, so these are all that any release chooses."""
        plan, prompt = self._plan, request.num_prompt_tokens
        last = self._floor(prompt - max(1, plan.ahead))
        before_a_draft = last - plan.order.tokens if plan.ahead else 0
        return [before_a_draft, last, self._floor(prompt), plan.longest_hit(prompt - 1), plan.longest_hit(prompt)]

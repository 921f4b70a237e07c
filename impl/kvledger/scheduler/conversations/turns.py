"""Which states a request has read and written. Positions count tokens from the prompt's beginning."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.identity.names import BlockNames, NameOf, named_tokens
from kvledger.scheduler.request_options import Options
from kvledger.vllm_glue.writes import keep_state_at

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """The first `tokens` tokens of a request. `hashes`, `names` and `name_of` are those of `BlockNames`."""

    plan: GroupPlan
    hashes: Sequence[bytes]
    names: Sequence[bytes]
    name_of: NameOf
    tokens: int
    resumed: int = 0
    """Where the request's hit ended, whichever cache gave the hit."""
    ends: tuple[int, ...] = ()
    """Where the prompt's end and the answer's end have their states, ascending."""
    forks: tuple[int, ...] = ()
    """Where other requests are known to resume, too."""
    is_prefill: bool = False
    """Whether a decode engine may go on with the request, and save a later state."""

    def hash_at(self, position: int) -> bytes:
        return self.hashes[position // self.plan.hash_block_size - 1]

    def state_at(self, position: int) -> list[bytes]:
        """The blocks that only a hit with this end needs: windows, recurrent states, and partly filled blocks."""
        pieces = self.plan.end_pieces(position)
        return [self.name_of(piece) for piece in pieces if piece.group.slides or not piece.is_whole]

    def used(self) -> list[bytes]:
        """The blocks of full attention, and the states that the request has read or written, in the prompt's order."""
        plan = self.plan
        names = self.names[: plan.hit(self.tokens)]
        if not plan.slides:
            return list(names)
        by_index, tails = {index: names[index] for index in plan.always_seen(len(names))}, []
        for position in sorted({self.resumed, *self.ends, *self.forks}):
            for piece in reversed(plan.end_pieces(position)):
                if piece.is_whole:
                    by_index[plan.index_of(piece)] = self.name_of(piece)
                else:
                    tails.append(self.name_of(piece))
        return [*(by_index[index] for index in sorted(by_index)), *tails]


@dataclass(slots=True, eq=False)
class TurnState:
    """The part of a request's state from which its turn is made."""

    request: "Request"
    first_hit: int | None = None
    """The tokens before its very first step. Only models with states or windows note this."""
    state_positions: set[int] = field(default_factory=set)
    """Where vLLM has handed over a state, or where the request has ended with a state."""


class Turns:
    """Describes the requests of one engine as turns. `decoded` says whether the engine saves answers, too."""

    def __init__(self, plan: GroupPlan, names: BlockNames, options: Options, *, decoded: bool) -> None:
        self._plan = plan
        self._names = names
        self._options = options
        self.decoded = decoded

    def ask_for_shared_state(self, request: "Request", hit_tokens: int) -> None:
        """Let vLLM record a state where the client says that a shared prefix ends. vLLM takes one such position.

        A client may count a few tokens too many, and no other request could use that state. So a fork that a lookup has
        proved goes first, and a hit that ends one block earlier is good enough.
        """
        if not self._plan.slides or (position := self._shared(request)) <= hit_tokens:
            return
        has_proved_fork = hit_tokens < self._plan.floor(request.shared_prefix_boundary) < position
        is_nearly_hit = 0 < hit_tokens == position - self._plan.order.tokens
        if not has_proved_fork and not is_nearly_hit:
            keep_state_at(request, position)

    def _shared(self, request: "Request") -> int:
        """The last block's end that depends only on shared tokens. A draft model reads tokens behind a block."""
        most = request.num_prompt_tokens - self._plan.last_chunk
        tokens = min(self._options.of(request).shared_prefix_tokens, most)
        return self._plan.floor(tokens - self._plan.ahead)

    def of(self, state: TurnState, tokens: int) -> Turn | None:
        """The request's first `tokens` tokens, as far as this engine saves such tokens. None if they have no names."""
        plan = self._plan
        request = state.request
        hashes, names, name_of = self._names.hashes(request), self._names.of(request), self._names.of_pieces(request)
        if hashes is None or names is None or name_of is None:
            return None
        stored = request.num_tokens if self.decoded else request.num_prompt_tokens
        tokens = min(tokens, stored, named_tokens(plan, request))
        turn = Turn(
            plan=plan, hashes=self._names.labelled(request, hashes), names=names, name_of=name_of, tokens=tokens
        )
        if not plan.slides:
            return turn

        def within(*positions: int) -> tuple[int, ...]:
            return tuple(sorted({position for position in positions if 0 < position <= tokens}))

        resumed = plan.longest_hit(state.first_hit or 0)
        ends = within(*self._ends(state)) or within(resumed)
        junction = plan.floor(request.shared_prefix_boundary)
        kept = ends if self._options.of(request).keep else ()  # a soft pin does not stop a removal
        forks = within(junction if junction > resumed else 0, self._shared(request), *kept)
        resumed = resumed if resumed <= tokens else 0
        return replace(turn, resumed=resumed, ends=ends, forks=forks, is_prefill=request.max_tokens == 1)

    def _ends(self, state: TurnState) -> list[int]:
        """The prompt's last states and the answer's last state. States before these are checkpoints that an operator wants."""
        plan = self._plan
        prompt = state.request.num_prompt_tokens
        noted = sorted(end for end in state.state_positions if end % plan.hit_unit == 0)
        of_answer = [end for end in noted if end > prompt][-1:]
        last = plan.floor(prompt - max(1, plan.ahead))
        first = last - plan.order.tokens if plan.ahead else last  # up to 0.33, vLLM drops a block before a draft
        if plan.recurrent:
            return [*(end for end in noted if first <= end <= prompt), *of_answer]
        return [first, last, plan.floor(prompt), *of_answer]  # vLLM hands over no windows, so `Uses` checks these

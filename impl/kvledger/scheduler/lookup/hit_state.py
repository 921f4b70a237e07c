"""The part of a request's state that the lookups use."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from kvledger.cache.groups import GroupPlan, Piece
from kvledger.errors import ProtocolError
from kvledger.runtime.times import ANSWER_VALID_S
from kvledger.scheduler.lookup.questions import Lookup, WholeLookup
from kvledger.tiers.interface import Tier

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass(slots=True)
class PendingLookup:
    """The lookup of one waiting request, for its blocks from number `first` on.

    `preemptions` is the request's count of preemptions when the lookup began.
    """

    request: "Request"
    preemptions: int
    first: int
    lookup: Lookup
    local: int
    """How many of the request's blocks the local prefix cache has. This is a guess until vLLM asks for the hit."""
    noted: bool = False
    """Whether `Hits` has told the ledger which blocks the lookup missed."""
    was_awaited: bool = False
    """Whether a step has waited for the answer."""
    declined: bool = False
    """Whether the hit was last judged not to be worth a load."""
    tokens_in_all_tiers: int = 0
    """If this lookup leaves out a slow tier: the tokens of the hit that was declined."""
    probe: Lookup | None = None
    """The newest question whether the store has got the missed block meanwhile."""
    open_in_step: float = -math.inf
    """The last step in which the request had to wait for one of these answers."""

    @property
    def newest(self) -> Lookup:
        return self.probe or self.lookup

    def fits(self, local: int, epoch: str, really_now: float) -> bool:
        """Whether this lookup can still serve the request, of which the local prefix cache has `local` blocks now."""
        return (
            self.preemptions == self.request.num_preemptions
            and self.first <= local
            and self.lookup.epoch == epoch
            and self.lookup.age_s(really_now) < ANSWER_VALID_S
        )

    def found(self) -> Sequence[bytes]:
        """The names of the blocks that the store adds to vLLM's own hit. The blocks of a tail come last."""
        whole = self.lookup.hashes[self.local - self.first : self.lookup.found]
        return [*whole, *self.tail().values()] if self.lookup.tail_tokens else whole

    def tail(self, tokens: int | None = None) -> dict[Piece, bytes]:
        """The pieces behind the whole blocks of the hit, or of its first `tokens` tokens, with their names."""
        lookup = self.lookup
        if not isinstance(lookup, WholeLookup) or not lookup.plan.tail_unit:
            return {}
        plan = lookup.plan
        end = plan.end(self.local) + (self.tokens(plan) if tokens is None else tokens)
        if end % plan.tail_unit:
            raise ProtocolError(f"vLLM resumes after {end} tokens, where no state can lie", action="EmitLoad")
        pieces = [piece for piece in reversed(plan.end_pieces(end)) if piece.end > plan.floor(end)]
        return {piece: lookup.name_of(piece) for piece in pieces}

    def tokens(self, plan: GroupPlan) -> int:
        """The number of tokens that the store adds to vLLM's own hit."""
        whole = plan.end(self.first + self.lookup.found - self.local)
        return whole + self.lookup.tail_tokens

    def declined_tokens(self, plan: GroupPlan) -> int:
        """The number of tokens that are stored, but that vLLM was not offered."""
        found = self.tokens(plan)
        offered = 0 if self.declined else found
        return max(found, self.tokens_in_all_tiers) - offered


@dataclass(frozen=True, slots=True, eq=False)
class LoadInFlight:
    """The names that one request loads."""

    names: Sequence[bytes]


class Moment(NamedTuple):
    seconds: float
    step: int


@dataclass(slots=True, eq=False)
class HitState:
    """One request's way from its lookup to the end of its load."""

    request: "Request"
    lookup: PendingLookup | None = None
    slow_tiers: dict[Tier, int] = field(default_factory=dict)
    """The next lookup leaves these tiers out. Each has the tokens of the hit that was declined because of it."""
    held_since: float | None = None
    """When the request began to wait for another request's load."""
    load_in_flight: LoadInFlight | None = None
    order: tuple[int, float] = (0, 0.0)
    """The request's place in vLLM's queue. The lowest value comes first."""
    is_beyond_reach: bool = False
    """Whether its lookup must wait until the request has moved up in the queue (`look_ahead.py`)."""
    yields_since: Moment | None = None
    """When the request began to wait for an earlier request's load."""
    passed_by: int = 0
    """The tokens to compute of the later requests that have passed its prefill meanwhile."""
    prefetched_since: float | None = None
    has_loaded: bool = False
    """Whether its load has succeeded, and its next admission is its first step."""

    @property
    def lookup_s(self) -> float:
        """How long the finished lookup of a waiting request has taken. 0 without such a lookup."""
        asked = self.lookup
        return asked.lookup.done_at - asked.lookup.asked_at if asked is not None and asked.lookup.done else 0.0

"""The part of a request's state that the lookups use."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from vllm.v1.request import Request

    from kvledger.scheduler.lookup.loads_in_flight import LoadInFlight
    from kvledger.scheduler.lookup.request_lookups import PendingLookup
    from kvledger.tier import Tier


class Moment(NamedTuple):
    seconds: float
    step: int


@dataclass(slots=True, eq=False)
class HitState:
    """One request's way from its lookup to the end of its load."""

    request: "Request"
    lookup: "PendingLookup | None" = None
    slow_tiers: "dict[Tier, int]" = field(default_factory=dict)
    """The next lookup leaves these tiers out. Each has the tokens of the hit that was declined because of it."""
    held_since: float | None = None
    """When the request began to wait for another request's load."""
    load_in_flight: "LoadInFlight | None" = None
    order: tuple[int, float] = (0, 0.0)
    """The request's place in vLLM's queue. The lowest value comes first."""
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
